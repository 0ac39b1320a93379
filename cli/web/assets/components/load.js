// Meters for the CPU, memory and disk of nodes, and for volumes and services.

import { useStream } from "/connection.js";
import { bytes, cores } from "/format.js";
import { html } from "/html.js";

/** Returns the usage of nodes by name. */
export const useUsage = (nodes) => useStream("nodeUsage", { names: nodes.map((node) => node.id.name).sort() }).data;

export function Meter({ label, resource: { allocatable, requested = null }, used, format }) {
  const share = (value) => `${Math.round((100 * value) / allocatable)}%`;
  const isMeasured = typeof used === "number" && allocatable > 0;
  const hasRequests = requested !== null && allocatable > 0;
  return html`
    <div class="meter">
      <small class="row">
        <span>${label}</span>
        <span class="value">
          ${isMeasured ? `${share(used).replace(/^0/, "<1")} of ${format(allocatable)}` : used ? format(used) : "not measured"}
        </span>
      </small>
      <div class="bar">
        ${hasRequests && html`<div class="requested" style=${{ width: share(requested) }} />`}
        ${isMeasured && html`
          <div class="used ${used > 0.9 * allocatable ? "warning" : ""}" style=${{ width: share(used) }} />
        `}
      </div>
      ${hasRequests && html`<small>${share(requested)} requested</small>`}
    </div>
  `;
}

export const Load = ({ node, usage }) => html`
  <div class="load">
    <${Meter} label="CPU" resource=${node.cpu} used=${usage?.[node.id.name]?.cpu} format=${cores} />
    <${Meter} label="Memory" resource=${node.memory} used=${usage?.[node.id.name]?.memory} format=${bytes} />
  </div>
`;
