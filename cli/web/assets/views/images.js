// Views of the images in the cluster's registry, and of their builds.

import { Age, Code, Empty, Mark, ObjectLink } from "/components/basics.js";
import { Filter, List, Table } from "/components/lists.js";
import { useNamespace, useStream } from "/connection.js";
import { capitalized, duration, objectKey } from "/format.js";
import { html } from "/html.js";
import { usePaging } from "/route.js";

/** Table of the stream `name`. `cells` returns the contents of the `columns` of an item. */
function Listing({ name, columns, cells }) {
  const namespace = useNamespace();
  const stream = useStream(name, { namespace, ...usePaging() });
  const row = (item) => html`
    <tr key=${objectKey(item.id)}>
      <td>
        <span class="row">
          <${Mark} health=${item.health} /><${ObjectLink} id=${item.id}>${item.repository || item.id.name}<//>
        </span>
        ${item.message && html`<small class="reason tinted ${item.health}">${item.message}</small>`}
      </td>
      ${!namespace && html`<td>${item.id.namespace}</td>`}
      ${cells(item).map((cell) => html`<td>${cell || "–"}</td>`)}
      <td><${Age} time=${item.created} /></td>
    </tr>
  `;
  const titles = ["Name", !namespace && "Namespace", ...columns, "Age"];
  return html`
    <div class="heading"><h1>${capitalized(name)}</h1><${Filter} label="Filter ${name}" /></div>
    <${List}
      stream=${stream}
      show=${({ items }) => html`<${Table} columns=${titles}>${items.map(row)}<//>`}
      empty=${html`<${Empty} title="No ${name}">Build a Dockerfile:<${Code} text="orlop build -t shop ." /><//>`}
    />
  `;
}

const imageCells = ({ detail, size, copies }) => [detail, size, copies?.toString()];
export const Images = () => html`<${Listing} name="images" columns=${["Tags", "Size", "Copies"]} cells=${imageCells} />`;

const buildCells = ({ tags, detail, node, started, finished }) => [
  tags,
  detail,
  node && html`<${ObjectLink} id=${{ kind: "Node", name: node }}>${node}<//>`,
  started && (finished ? duration((Date.parse(finished) - Date.parse(started)) / 1000) : html`<${Age} time=${started} />`),
];
export const Builds = () =>
  html`<${Listing} name="builds" columns=${["Tags", "Phase", "Node", "Duration"]} cells=${buildCells} />`;
