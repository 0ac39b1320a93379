// View with the diagram of all applications.

import { AppList } from "/components/apps.js";
import { Code, Empty } from "/components/basics.js";
import { Diagram } from "/components/diagram.js";
import { Filter, List } from "/components/lists.js";
import { useNamespace, useStream } from "/connection.js";
import { html } from "/html.js";
import { usePaging } from "/route.js";

export function Applications() {
  const namespace = useNamespace();
  const stream = useStream("applications", { namespace, ...usePaging() });
  const empty = html`
    <${Empty} title="No applications yet">
      Apply a manifest, or start one from a terminal:<${Code} text="orlop create deployment web --image nginx" />
    <//>
  `;
  return html`
    <div class="heading"><h1>Applications</h1><${Filter} label="Filter applications" /></div>
    <${AppList} />
    <${List}
      stream=${stream}
      empty=${empty}
      show=${({ items }) => html`<${Diagram} applications=${items} namespace=${namespace} />`}
    />
  `;
}
