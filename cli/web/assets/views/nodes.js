// View of the nodes: their load, and what runs where.

import { Empty, Mark, ObjectLink } from "/components/basics.js";
import { Filter, List } from "/components/lists.js";
import { Load, Meter, useUsage } from "/components/load.js";
import { useNamespace, useStream } from "/connection.js";
import { bytes, capitalized, count } from "/format.js";
import { html } from "/html.js";
import { objectAddress, usePaging } from "/route.js";

const MAX_WORKLOADS = 10;

export function Nodes() {
  const namespace = useNamespace();
  const stream = useStream("nodes", { namespace, ...usePaging() });
  const usage = useUsage(stream.data?.items ?? []);
  const disks = useStream("disks", {}).data;
  const show = ({ items }) =>
    html`
      <div class="tiles">
        ${items.map((node) => html`
          <${Node} key=${node.id.name} node=${node} usage=${usage} disks=${disks} namespace=${namespace} />
        `)}
      </div>
    `;
  return html`
    <div class="heading"><h1>Nodes</h1><${Filter} label="Filter nodes" /></div>
    <${List}
      stream=${stream}
      show=${show}
      empty=${html`<${Empty} title="No nodes">Pods need one. <code>orlop token create</code> shows how to join a host.<//>`}
    />
  `;
}

function Node({ node, usage, disks, namespace }) {
  const { id, health, message, detail, workloads } = node;
  const chip = ([id, health, pods]) =>
    html`<${ObjectLink} id=${id}><${Mark} health=${health} />${id.name}${pods > 1 && ` ×${pods}`}<//>`;
  const pods = workloads?.reduce((sum, [, , pods]) => sum + pods, 0);
  return html`
    <article class="card node">
      <div class="heading">
        <h2 class="row"><${Mark} health=${health} /><${ObjectLink} id=${id}>${id.name}<//></h2>
        <small>${detail}</small>
      </div>
      ${message && html`<small class="tinted ${health}">${capitalized(message)}</small>`}
      <${Load} node=${node} usage=${usage} />
      <${Meter} label="Disk" resource=${{ allocatable: node.disk }} used=${disks?.[`/${id.name}`]} format=${bytes} />
      <p class="chips">
        ${workloads?.slice(0, MAX_WORKLOADS).map(chip)}
        ${workloads?.length > MAX_WORKLOADS && html`<small>and ${workloads.length - MAX_WORKLOADS} more</small>`}
      </p>
      <div class="heading">
        <small>${workloads ? count(pods, "pod") : "Pods unknown"}${namespace && ` in ${namespace}`}</small>
        <a href=${objectAddress(id, "failure")}>What if it fails?</a>
      </div>
    </article>
  `;
}
