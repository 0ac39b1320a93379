// Apps of `orlop deploy`: their phases, revisions and objects.

import { Age, Gaps, Mark, ObjectLink, Section } from "/components/basics.js";
import { Table } from "/components/lists.js";
import { useNamespace, useStream } from "/connection.js";
import { objectKey, objectName } from "/format.js";
import { html } from "/html.js";
import { listAddress, usePaging } from "/route.js";

/** Number of objects that the list shows of each App. */
const SHOWN_OBJECTS = 6;

const chip = ({ id, health }) => html`
  <${ObjectLink} key=${objectKey(id)} id=${id}>${health && html`<${Mark} health=${health} />`}${objectName(id)}<//>
`;

/** Table of the Apps, or nothing if there are none. With `object`, only that App, with all its objects. */
export function AppTable({ object }) {
  const namespace = useNamespace(object);
  const { filter } = usePaging();
  const { data, error } = useStream("apps", { namespace, object, filter: object ? "" : filter });
  if (error) return html`<${Gaps} gaps=${[error]} />`;
  if (!data?.total) return null;
  const hasNamespace = !namespace && !object;
  const row = ({ id, health, message, detail, revision, objects, created }) => {
    const shown = object ? objects : objects.slice(0, SHOWN_OBJECTS);
    const omitted = objects.length - shown.length;
    return html`
      <tr key=${objectKey(id)}>
        <td>
          <span class="row"><${Mark} health=${health} /><${ObjectLink} id=${id}>${id.name}<//></span>
          ${message && !object && html`<small class="reason tinted ${health}">${message}</small>`}
        </td>
        ${hasNamespace && html`<td>${id.namespace}</td>`}
        <td>${detail}</td>
        <td>${revision ?? "–"}</td>
        <td class="long">
          <p class="chips">${shown.map(chip)}${omitted > 0 && html`<${ObjectLink} id=${id}>${omitted} more<//>`}</p>
        </td>
        <td><${Age} time=${created} /></td>
      </tr>
    `;
  };
  const columns = ["Name", hasNamespace && "Namespace", "Phase", "Revision", "Objects", "Age"];
  return html`
    <${Section} title=${object ? "Revision" : "Apps"}>
      <${Table} columns=${columns}>${data.items.map(row)}<//>
      ${data.total > data.items.length && html`<a href=${listAddress(data.items[0].id)}>All ${data.total} Apps</a>`}
    <//>
  `;
}
