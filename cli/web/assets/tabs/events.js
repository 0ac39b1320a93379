// Tab with the events of an object. Without an object, it lists those of the namespace.

import { Age, Empty, Mark, ObjectLink } from "/components/basics.js";
import { List, Table } from "/components/lists.js";
import { useNamespace, useStream } from "/connection.js";
import { html } from "/html.js";
import { usePaging } from "/route.js";

export function Events({ id }) {
  const stream = useStream("events", { object: id, namespace: useNamespace(), ...usePaging() });
  const row = ({ time, type, reason, object, message, count }) => html`
    <tr>
      <td><${Age} time=${time} /> ago</td>
      <td><span class="row">${type === "Warning" && html`<${Mark} health="warning" />`}${reason}</span></td>
      ${!id && html`<td><${ObjectLink} id=${object} /> <small>${object.namespace}</small></td>`}
      <td class="long">${message}${count > 1 && html`<small> (${count} times)</small>`}</td>
    </tr>
  `;
  const columns = ["Last seen", "Reason", !id && "Object", "Message"];
  const show = ({ items }) => html`<${Table} columns=${columns}>${items.map(row)}<//>`;
  const empty = html`<${Empty} title="No recent events">Events expire, also while their cause lasts.<//>`;
  return html`<${List} stream=${stream} show=${show} empty=${empty} />`;
}
