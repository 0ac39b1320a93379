// First view: what is wrong, why, and how to fix it; then the sections of `orlop status`.

import { AppList } from "/components/apps.js";
import { Gaps, Loaded, Mark, ObjectLink, Section } from "/components/basics.js";
import { Finding, Fixes } from "/components/findings.js";
import { Pager } from "/components/lists.js";
import { Load, useUsage } from "/components/load.js";
import { connection, useNamespace, useStream } from "/connection.js";
import { capitalized, count, number, objectKey, objectName } from "/format.js";
import { html } from "/html.js";
import { address, usePaging } from "/route.js";

const MAX_AFFECTED = 5;
/** Sections about applications, and those with a place of their own. All others are about the cluster. */
const OF_APPLICATIONS = ["apps", "workloads", "services", "claims", "replicas", "jobs", "images", "warnings"];
const SEPARATE = ["problems", "nodes"];

export function Overview() {
  const namespace = useNamespace();
  const stream = useStream("overview", { namespace, ...usePaging() });
  return html`
    <${Loaded} stream=${stream} show=${(overview) => html`<${Content} namespace=${namespace} ...${overview} />`} />
  `;
}

function Content({ namespace, state, problems, sections, servers }) {
  const isOutdated = connection.use().outage && state.health !== "problem";
  const { health, sentence } = isOutdated ? { health: "unknown", sentence: "The state is unknown." } : state;
  const { nodes, workloads, problems: causes } = Object.fromEntries(sections.map((it) => [it.key, it]));
  const ready = ({ counts }, noun) =>
    counts.total > 0 && `${number(counts.ready)} of ${count(counts.total, noun)} ready`;
  const forbidden = sections.filter((it) => it.isForbidden).map((it) => it.title.toLowerCase());
  const listed = sections.filter((it) => !it.isForbidden && !SEPARATE.includes(it.key));
  const check = (it) => html`<${Check} key=${it.key} section=${it} servers=${it.key === "servers" ? servers : []} />`;
  const checks = (ofApplications) =>
    html`
      <ul class="card rows">
        ${listed.filter((it) => OF_APPLICATIONS.includes(it.key) === ofApplications).map(check)}
      </ul>
    `;
  const gaps = [
    causes.health === "unknown" && `Root causes: ${causes.summary}`,
    ...causes.findings.map((it) => it.message),
    forbidden.length > 0 && `You have no permission to see: ${forbidden.join(", ")}.`,
  ];
  return html`
    <div class="state">
      <${Mark} health=${health} />
      <div>
        <h1 aria-live="polite">${sentence}</h1>
        <p class="muted">${[ready(workloads, "workload"), ready(nodes, "node")].filter(Boolean).join(" · ")}</p>
      </div>
    </div>
    ${problems.total > 0 && html`
      <${Section} title="Problems by root cause">
        ${problems.items.map((it) => html`
          <${Problem}
            key=${[objectKey(it.source), it.cause.reason, it.cause.field].join()}
            namespace=${namespace}
            ...${it}
          />
        `)}
        <${Pager} list=${problems} />
      <//>
    `}
    <${AppList} isBrief />
    <div class="checks">
      <${Section} title="Cluster">${checks(false)}<//>
      <${Section} title="Applications" aside=${html`<a href=${address(["applications"])}>Diagram</a>`}>
        ${checks(true)}
      <//>
    </div>
    ${!nodes.isForbidden && html`<${NodeSummary} namespace=${namespace} section=${nodes} />`}
    <${Gaps} gaps=${gaps.filter(Boolean)} />
  `;
}

function Problem({ namespace, verdict, cause, affected, omittedAffected, fixes }) {
  const more = Math.max(0, affected.length - MAX_AFFECTED) + omittedAffected;
  return html`
    <article class="card">
      <${Finding} finding=${{ ...cause, verdict }}>
        <p class="chips">
          <small>Affects</small>
          ${affected.slice(0, MAX_AFFECTED).map((id) => html`
            <${ObjectLink} id=${id}>${objectName(id)} <small>${id.namespace}</small><//>
          `)}
          ${more > 0 && html`<small>and ${more} more</small>`}
        </p>
      <//>
      <${Fixes} fixes=${fixes} question=${{ namespace }} />
    </article>
  `;
}

function Check({ section: { key, title, health, summary, findings, notes, omitted }, servers }) {
  const line = ({ namespace, name, message }) =>
    html`<li>${name && html`<strong>${namespace && `${namespace}/`}${name}: </strong>`}${message}</li>`;
  const details = html`
    <ul class="evidence">
      ${findings.map(line)}
      ${notes.map((cells) => html`<li>${cells.join(": ")}</li>`)}
      ${omitted > 0 && html`<li>and ${number(omitted)} more</li>`}
    </ul>
  `;
  // Root causes already explain the findings about applications.
  const isFolded = findings.length > 0 ? OF_APPLICATIONS.includes(key) : notes.length > 0;
  const text =
    key === "warnings"
      ? html`<a href=${address(["resources", "Event"], { filter: "Warning" })}>${summary}</a>`
      : summary;
  return html`
    <li class="check">
      <span class="row"><${Mark} health=${health ?? "neutral"} />${title}</span>
      <div class="muted">
        ${isFolded ? html`<details><summary>${summary}</summary>${details}</details>` : html`
          <p>${text}</p>
          ${findings.length > 0 && details}
        `}
        ${servers.length > 1 && html`
          <p class="chips">
            ${servers.map((it) => html`<span><${Mark} health=${it.health} />${it.name} · ${it.role}</span>`)}
          </p>
        `}
      </div>
    </li>
  `;
}

function NodeSummary({ namespace, section }) {
  const stream = useStream("nodes", { namespace, brief: true });
  const usage = useUsage(stream.data?.items ?? []);
  const row = (node) => html`
    <li class="node-row" key=${node.id.name}>
      <div>
        <span class="row"><${Mark} health=${node.health} /><${ObjectLink} id=${node.id}>${node.id.name}<//></span>
        <small>${capitalized(node.message) || node.detail}</small>
      </div>
      <${Load} node=${node} usage=${usage} />
    </li>
  `;
  const show = ({ items }) =>
    html`
      <ul class="card rows">
        ${items.length > 0 ? items.map(row) : html`<${Check} section=${section} servers=${[]} />`}
      </ul>
    `;
  return html`
    <${Section} title="Nodes" aside=${html`<a href=${address(["nodes"])}>All nodes</a>`}>
      <${Loaded} stream=${stream} show=${show} />
    <//>
  `;
}
