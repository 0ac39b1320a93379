// View of the overlay network: the hosts, and the path between each two of them.

import { Empty, ICONS, Loaded, Mark, Note, ObjectLink, Section } from "/components/basics.js";
import { Filter, List, Table } from "/components/lists.js";
import { useNamespace, useStream } from "/connection.js";
import { capitalized, count, number } from "/format.js";
import { html } from "/html.js";
import { usePaging } from "/route.js";

/** Health for each state of a path. */
const STATES = {
  direct: "healthy",
  plain: "healthy",
  relayed: "warning",
  connecting: "progressing",
  unknown: "unknown",
  unreachable: "problem",
};
const MAX_NAME = 18;

const NodeLink = ({ name }) => html`<${ObjectLink} id=${{ kind: "Node", name }}>${name}<//>`;

export function Network() {
  const stream = useStream("network", { namespace: useNamespace(), ...usePaging() });
  const show = (network) =>
    network
      ? html`<${Hosts} ...${network} />`
      : html`<${Empty} title="No node uses WireGuard">Hosts appear here when they join the cluster.<//>`;
  return html`<div class="heading"><h1>Network</h1></div><${Loaded} stream=${stream} show=${show} />`;
}

/** The view of a cluster that has hosts. */
export function Hosts({ summary, findings, omittedFindings, hosts, omittedHosts, links, pairs }) {
  const row = ({ nodes, state, relay, isOnlyRelay, mtu, rttMicros, reason }) => html`
    <tr key=${nodes.join()}>
      ${nodes.map((name) => html`<td><${NodeLink} name=${name} /></td>`)}
      <td>
        <span class="row">
          <${Mark} health=${STATES[state] ?? "neutral"} />
          ${`${capitalized(state)}${relay ? ` by ${relay}` : ""}${isOnlyRelay ? " (the only relay)" : ""}`}
        </span>
      </td>
      <td>${mtu ?? "–"}</td>
      <td>${rttMicros === null ? "–" : `${number(rttMicros / 1000)} ms`}</td>
      <td>${reason}</td>
    </tr>
  `;
  const columns = ["Node", "Peer", "Path", "MTU", "Round trip", "Reason"];
  return html`
    <p class="muted">${summary}</p>
    ${findings.map(({ health, name, message }) => html`
      <${Note} health=${health}><${NodeLink} name=${name} /> ${message}.<//>
    `)}
    ${omittedFindings > 0 && html`<small>and ${count(omittedFindings, "more finding")}</small>`}
    <${Drawing} hosts=${hosts} links=${links} omitted=${omittedHosts} />
    <${Section} title="Paths" aside=${html`<${Filter} label="Filter paths" />`}>
      <${List}
        stream=${{ data: pairs }}
        show=${({ items }) => html`<${Table} columns=${columns}>${items.map(row)}<//>`}
        empty=${html`<${Empty} title="No paths">They appear when hosts exchange packets.<//>`}
      />
    <//>
  `;
}

/** Line between two points. A missing path is crossed out off its middle, where other lines meet. */
function Link({ from: [x1, y1], to: [x2, y2], state }) {
  const cross = state === "unreachable" ? `M${x1 + 0.4 * (x2 - x1) - 5} ${y1 + 0.4 * (y2 - y1) - 5}l10 10m0-10l-10 10` : "";
  return html`<path class="link ${state} ${STATES[state]}" d=${`M${x1} ${y1}L${x2} ${y2}${cross}`} />`;
}

function Drawing({ hosts, links, omitted }) {
  const place = (name) => {
    const angle = (2 * Math.PI * hosts.findIndex((it) => it.name === name)) / hosts.length;
    return hosts.length > 1 ? [150 * Math.sin(angle), -130 * Math.cos(angle)] : [0, 0];
  };
  const host = ({ name, server, health, isDown, isNeeded }) => {
    const [x, y] = place(name);
    const side = Math.abs(x) < 1 ? 0 : Math.sign(x);
    const role = [server && (isNeeded ? "quorum needs it" : "server"), isDown && "down"].filter(Boolean).join(", ");
    const top = side ? (role ? -3 : 4) : y > 0 ? 30 : role ? -36 : -22;
    return html`
      <g key=${name} class=${health} transform="translate(${x} ${y})" text-anchor=${["end", "middle", "start"][side + 1]}>
        <title>${name}</title>
        <circle r="14" />
        <path class="icon-path" transform="translate(-8 -8)" d=${ICONS[health === "healthy" ? "server" : health]} />
        <text x=${20 * side} y=${top}>${name.length > MAX_NAME ? `…${name.slice(1 - MAX_NAME)}` : name}</text>
        <text class="role" x=${20 * side} y=${top + 14}>${role}</text>
      </g>
    `;
  };
  const sample = (state) => html`
    <span>
      <svg width="32" height="12" aria-hidden="true"><${Link} from=${[0, 6]} to=${[32, 6]} state=${state} /></svg>
      ${state === "plain" ? "Plain, not encrypted" : capitalized(state)}
    </span>
  `;
  return html`
    <div class="card map">
      <svg viewBox="-300 -185 600 370" role="img" aria-label="Hosts and their paths, as in the table below">
        ${links.map(({ nodes: [a, b], state }) => html`<${Link} from=${place(a)} to=${place(b)} state=${state} />`)}
        ${hosts.map(host)}
      </svg>
      <p class="chips">
        ${Object.keys(STATES).map(sample)}
        ${omitted > 0 && html`<small>Not drawn: ${count(omitted, "more host")}</small>`}
      </p>
    </div>
  `;
}
