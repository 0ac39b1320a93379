// Diagram of applications: route → Service → workload → pods → volumes.

import { Icon, Mark } from "/components/basics.js";
import { useStream } from "/connection.js";
import { number, objectKey } from "/format.js";
import { html } from "/html.js";
import { objectAddress } from "/route.js";

const Box = ({ item: { id, health, message, detail }, label = id.kind, children }) => html`
  <a class="box ${health}" href=${objectAddress(id)} title=${message || detail}>
    <small class="cut">${label}</small>
    <span class="row"><${Mark} health=${health} /><strong class="cut">${id.name}</strong></span>
    <small class="cut">${detail}</small>
    ${children}
  </a>
`;

const some = ({ shown, omitted }, draw) => [shown.map(draw), omitted > 0 && html`<small>and ${omitted} more</small>`];

function Traffic({ id, traffic }) {
  const { requests, errors } = traffic?.routes[objectKey(id)] ?? {};
  if (!requests)
    return html`<small>${traffic && !traffic.incomplete ? "No recent requests" : "Requests unknown"}</small>`;
  return html`
    <small class="traffic" title="All paths of this route, in the last minute">
      ${`${traffic.incomplete ? "≥ " : ""}${number(requests)} req/s · `}
      <span class=${errors > 0 ? "tinted problem" : ""}>
        ${errors > 0 ? `${number((100 * errors) / requests)}%` : "no"} errors
      </span>
    </small>
  `;
}

function Revision({ revision: { images, pods, count }, age }) {
  const pod = ({ id, health, message, detail, node }) => {
    const label = `${id.name}${node && ` on ${node}`}: ${message || detail}`;
    return html`
      <a key=${id.name} class="pod ${health}" href=${objectAddress(id)} title=${label} aria-label=${label}>
        <${Icon} name=${health} />
      </a>
    `;
  };
  return html`
    <div class="revision">
      <small class="cut" title=${images}>${age && `${age} · `}${images.replace(/[^ ]*\//g, "")}</small>
      <div class="pods">
        ${pods.map(pod)}
        ${count > pods.length && html`<small>+${number(count - pods.length)}</small>`}
      </div>
    </div>
  `;
}

function Application({ application: { services, workload, revisions, claims }, traffic }) {
  const main = workload ?? services.shown[0];
  const label = (item) => (item === main ? `${item.id.kind} in ${item.id.namespace}` : item.id.kind);
  const route = (item) => html`<${Box} item=${item}><${Traffic} id=${item.id} traffic=${traffic} /><//>`;
  const service = (item) => html`
    <div class="entry">
      <div class="column ${item.routes.shown.length > 0 ? "arrow" : ""}">${some(item.routes, route)}</div>
      <div class="column arrow"><${Box} item=${item} label=${label(item)} /></div>
    </div>
  `;
  const parts = [main, ...services.shown.flatMap((it) => [it, ...it.routes.shown]), ...claims.shown];
  const cause = parts.find((it) => it.health === "problem") ?? parts.find((it) => it.message);
  return html`
    <li class="application">
      <div class="entries">${some(services, service)}</div>
      <div class="column ${workload ? "arrow" : ""}">
        ${workload ? html`<${Box} item=${workload} label=${label(workload)} />` : html`
          <small class="box absent">No workload found</small>
        `}
      </div>
      <div class="column ${claims.shown.length > 0 ? "arrow" : ""}">
        ${revisions.map((revision, index) => html`
          <${Revision}
            revision=${revision}
            age=${revisions.length > 1 && (index + 1 < revisions.length ? "Older" : "Newer")}
          />
        `)}
        ${workload && revisions.length === 0 && html`<small class="box absent">No pods found</small>`}
      </div>
      <div class="column">${some(claims, (item) => html`<${Box} item=${item} label="Volume claim" />`)}</div>
      ${cause && html`<small class="cause tinted ${cause.health}">${cause.id.name}: ${cause.message}</small>`}
    </li>
  `;
}

export function Diagram({ applications, namespace }) {
  const hasRoutes = applications.some(({ services }) => services.shown.some(({ routes }) => routes.shown.length > 0));
  const traffic = useStream("traffic", hasRoutes && { namespace }).data;
  return html`
    <div class="card diagram">
      <div class="application columns" aria-hidden="true">
        ${["Route", "Service", "Workload", "Pods", "Volumes"].map((name) => html`<small>${name}</small>`)}
      </div>
      <ul>
        ${applications.map((it) => html`
          <${Application}
            key=${objectKey((it.workload ?? it.services.shown[0]).id)}
            application=${it}
            traffic=${traffic}
          />
        `)}
      </ul>
    </div>
  `;
}
