// Tabs of the page of an App, and those about its services and its objects.

import { ActionButton, ActionButtons } from "/components/actions.js";
import { Addresses } from "/components/apps.js";
import { Loaded, Mark, Note, ObjectLink, Section } from "/components/basics.js";
import { Why } from "/components/findings.js";
import { Meter } from "/components/load.js";
import { useNamespace, useStream } from "/connection.js";
import { bytes, capitalized, objectKey, objectName } from "/format.js";
import { html } from "/html.js";
import { logsAddress, objectAddress } from "/route.js";
import { Logs } from "/tabs/logs.js";
import { Releases } from "/tabs/releases.js";
import { Traffic } from "/tabs/traffic.js";
import { Variables } from "/tabs/variables.js";
import { Volumes } from "/tabs/volumes.js";
import { Yaml } from "/tabs/yaml.js";

export const APP_TABS = [
  { name: "overview", title: "Overview", Tab: AppOverview },
  { name: "releases", title: "Releases", Tab: Releases },
  { name: "logs", title: "Logs", Tab: Logs, outlasts: true },
  { name: "variables", title: "Variables", Tab: Variables },
  { name: "volumes", title: "Volumes", Tab: Volumes },
  { name: "traffic", title: "Traffic", Tab: Traffic },
  { name: "objects", title: "Objects", Tab: Objects },
];

/** Actions beside the name of an App. The others are in the tab Objects. */
export const APP_ACTIONS = ["restart", "rollback"];

const useApp = (id) => useStream("apps", { namespace: useNamespace(id), object: id });

function AppOverview({ id, offered }) {
  const stream = useApp(id);
  const memory = useStream("podMemory", { object: id }).data;
  const { addresses = [], failed, revision } = stream.data?.items[0] ?? {};
  const row = (service) => html`
    <${Service} key=${objectKey(service.id)} app=${id} offered=${offered} memory=${memory} service=${service} />
  `;
  const show = ({ items }) => html`<ul class="card rows">${items[0]?.services.map(row)}</ul>`;
  return html`
    <${Addresses} urls=${addresses} />
    ${failed && html`
      <${Note} health="problem">
        <p class="statement">
          <strong>Release ${failed} has failed. </strong>
          ${failed !== revision && `The current one is ${revision}. `}
          <a href=${objectAddress(id, "releases")}>See why</a>
        </p>
      <//>
    `}
    <${Why} id=${id} />
    <${Section} title="Services"><${Loaded} stream=${stream} show=${show} /><//>
  `;
}

function Service({ app, offered, memory, service }) {
  const { id, name, health, state, replicas, schedule, images, container, memoryLimit, pods } = service;
  // The limit applies to each replica, so the largest one counts.
  const used = Math.max(0, ...pods.map((pod) => memory?.[pod] ?? 0)) || null;
  const action = (action, title, params) => html`
    <${ActionButton} name=${action} title=${title} aria-label=${title} params=${params} />
  `;
  return html`
    <li class="service">
      <div>
        <span class="row"><${Mark} health=${health ?? "neutral"} /><${ObjectLink} id=${id}>${name}<//></span>
        <small>${images.join(", ")}</small>
      </div>
      <p class="muted">${schedule && health ? html`Schedule <code>${schedule}</code>` : capitalized(state)}</p>
      <${Meter} label="Memory" resource=${{ allocatable: memoryLimit }} used=${used} format=${bytes} />
      <div class="row">
        ${offered.includes("logs") && html`
          <a href=${logsAddress(app, { service: container || name })} aria-label="Logs of ${name}">Logs</a>
        `}
        ${offered.includes("restart") && !schedule && action("restart", `Restart ${name}`, { object: app, service: name })}
        ${offered.includes("scaleServices") && replicas !== null &&
          action("scale", `Scale ${name}`, { object: id, replicas: String(replicas) })}
      </div>
    </li>
  `;
}

function Objects({ id, data, offered }) {
  const chip = (id) => html`<${ObjectLink} key=${objectKey(id)} id=${id}>${objectName(id)}<//>`;
  const show = ({ items }) => html`<p class="chips">${items[0]?.objects.map(chip)}</p>`;
  const others = offered.filter((name) => !APP_ACTIONS.includes(name));
  const actions = html`<div class="row"><${ActionButtons} id=${id} data=${data} offered=${others} /></div>`;
  return html`
    <${Section} title="Kubernetes objects"><${Loaded} stream=${useApp(id)} show=${show} /><//>
    <${Section} title="YAML of the App" aside=${actions}><${Yaml} data=${data} /><//>
  `;
}
