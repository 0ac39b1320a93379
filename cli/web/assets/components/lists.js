// Filter, pages and tables of lists. The server filters and divides them, and the address has both settings.

import { Age, Empty, Gaps, Loaded, Mark, ObjectLink } from "/components/basics.js";
import { useNamespace, useStream } from "/connection.js";
import { number, objectKey } from "/format.js";
import { html } from "/html.js";
import { setQuery, usePaging } from "/route.js";

/** Columns of the API server that the page draws itself, from the metadata. */
export const METADATA_COLUMNS = ["Name", "Age", "Created At"];

export function Filter({ label }) {
  const change = (event) => setQuery({ filter: event.target.value || undefined, page: undefined });
  return html`
    <input type="search" aria-label=${label} placeholder=${label} value=${usePaging().filter} onInput=${change} />
  `;
}

export function Pager({ list: { total, page, size } }) {
  const end = Math.min(total, (page + 1) * size);
  return (
    total > size &&
    html`
      <div class="row pager">
        <span class="muted">${number(page * size + 1)}–${number(end)} of ${number(total)}</span>
        <button disabled=${page === 0} onClick=${() => setQuery({ page })}>Previous</button>
        <button disabled=${end === total} onClick=${() => setQuery({ page: page + 2 })}>Next</button>
      </div>
    `
  );
}

/** Draws a page of a list with the function `show`, or `empty` if the list is known to have no items. */
export function List({ stream, empty, show }) {
  const { filter } = usePaging();
  const nothing = filter
    ? html`<${Empty} title="Nothing matches “${filter}”">Try fewer words, or another namespace.<//>`
    : empty;
  const page = (list) => html`
    <${Gaps} gaps=${list.gaps} />
    ${list.total > 0 ? show(list) : !list.gaps?.length && nothing}
    <${Pager} list=${list} />
    <${Gaps} gaps=${list.total > 0 && list.caveats} />
  `;
  return html`<${Loaded} stream=${stream} show=${page} />`;
}

export const Table = ({ columns, children }) => html`
  <div class="card table" tabindex="0" role="region" aria-label="Table of ${columns.filter(Boolean).join(", ")}">
    <table>
      <thead><tr>${columns.map((name) => name && html`<th scope="col">${name}</th>`)}</tr></thead>
      <tbody>${children}</tbody>
    </table>
  </div>
`;

/** Pods of an object, or all. Unlike their status, their health includes that of their node. */
export function PodTable({ object }) {
  const namespace = useNamespace(object);
  const stream = useStream("pods", { namespace, object, ...usePaging() });
  const hasNamespace = !namespace && !object?.namespace;
  const row = ({ id, health, detail, message, restarts, node, created }) => html`
    <tr key=${objectKey(id)}>
      <td><${ObjectLink} id=${id}>${id.name}<//></td>
      ${hasNamespace && html`<td>${id.namespace}</td>`}
      <td><span class="row" title=${message}><${Mark} health=${health} />${detail}</span></td>
      <td>${restarts}</td>
      <td>${node ? html`<${ObjectLink} id=${{ kind: "Node", name: node }}>${node}<//>` : "–"}</td>
      <td><${Age} time=${created} /></td>
    </tr>
  `;
  const columns = ["Name", hasNamespace && "Namespace", "State", "Restarts", "Node", "Age"];
  const show = ({ items }) => html`<${Table} columns=${columns}>${items.map(row)}<//>`;
  return html`
    <${List}
      stream=${stream}
      show=${show}
      empty=${html`<${Empty} title="No pods">They appear here when they are created.<//>`}
    />
  `;
}
