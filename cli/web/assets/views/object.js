// View of one object of any kind, and the registration of its tabs.

import { ActionButtons } from "/components/actions.js";
import { Empty, Gaps, Loading } from "/components/basics.js";
import { useStream } from "/connection.js";
import { isApp, objectName } from "/format.js";
import { html } from "/html.js";
import { listAddress, objectAddress, parseKind } from "/route.js";
import { Charts } from "/tabs/charts.js";
import { Events } from "/tabs/events.js";
import { Failure } from "/tabs/failure.js";
import { Logs } from "/tabs/logs.js";
import { Revisions } from "/tabs/revisions.js";
import { Summary } from "/tabs/summary.js";
import { Terminal } from "/tabs/terminal.js";
import { Yaml } from "/tabs/yaml.js";
import { APP_ACTIONS, APP_TABS } from "/views/app.js";

/** Tabs, which are listed if the stream `offers` names them. One that `outlasts` the object stays after its deletion. */
const TABS = [
  { name: "summary", title: "Summary", Tab: Summary },
  { name: "failure", title: "If it fails", Tab: Failure },
  { name: "charts", title: "Charts", Tab: Charts, outlasts: true },
  { name: "logs", title: "Logs", Tab: Logs, outlasts: true },
  { name: "events", title: "Events", Tab: Events },
  { name: "revisions", title: "Revisions", Tab: Revisions },
  { name: "yaml", title: "YAML", Tab: Yaml },
  { name: "terminal", title: "Terminal", Tab: Terminal, outlasts: true },
];

export function ObjectView({ path: [kind = "", namespace = "", name = "", tabName] }) {
  const id = { ...parseKind(kind), namespace: namespace === "-" ? "" : namespace, name };
  const { data, error, code } = useStream("object", { object: id });
  const offered = useStream("offers", { object: id }).data ?? [];
  const tabs = isApp(id) ? APP_TABS : TABS;
  const actions = isApp(id) ? offered.filter((name) => APP_ACTIONS.includes(name)) : offered;
  const current = tabs.find((tab) => tab.name === tabName) ?? tabs[0];
  const link = (tab) =>
    html`
      <a key=${tab.name} href=${objectAddress(id, tab.name)} aria-current=${tab === current ? "page" : undefined}>
        ${tab.title}
      </a>
    `;
  return html`
    <div class="heading">
      <div>
        <small><a href=${listAddress(id)}>${id.kind}</a>${id.namespace && ` in ${id.namespace}`}</small>
        <h1>${name}</h1>
      </div>
      <div class="row wrap">${data && html`<${ActionButtons} id=${id} data=${data} offered=${actions} />`}</div>
    </div>
    <nav class="tabs" aria-label="Object">
      ${tabs.filter((tab) => isApp(id) || tab === current || offered.includes(tab.name)).map(link)}
    </nav>
    ${code === 404 ? html`
      <${Empty} title="${objectName(id)} does not exist">It has been deleted, or was never created.<//>
    ` : html`<${Gaps} gaps=${error && [error]} />`}
    ${data || current.outlasts ? html`<${current.Tab} id=${id} data=${data} offered=${offered} />` : !error && html`
      <${Loading} />
    `}
  `;
}
