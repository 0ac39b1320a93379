// Apps of `orlop deploy`: their addresses, and the list of all.

import { Gaps, Mark, ObjectLink, Section } from "/components/basics.js";
import { useNamespace, useStream } from "/connection.js";
import { capitalized, count, objectKey } from "/format.js";
import { html } from "/html.js";
import { listAddress, usePaging } from "/route.js";

/** Number of addresses that the list shows of each App. */
const SHOWN_ADDRESSES = 3;

/** Links to websites, which learn nothing about this page. */
export const Addresses = ({ urls }) => urls.length > 0 && html`
  <p class="chips">
    ${urls.map((url) => html`
      <a key=${url} href=${url} target="_blank" rel="noopener noreferrer">${url}<span aria-hidden="true">↗</span></a>
    `)}
  </p>
`;

/** List of the Apps, or nothing if there are none. With `isBrief`, the view itself says if they cannot be read. */
export function AppList({ isBrief }) {
  const namespace = useNamespace();
  const { data, error } = useStream("apps", { namespace, filter: usePaging().filter });
  if (error) return !isBrief && html`<${Gaps} gaps=${[error]} />`;
  if (!data?.total) return null;
  const row = ({ id, health, message, revision, addresses, services }) => html`
    <li class="app-row" key=${objectKey(id)}>
      <div>
        <span class="row">
          <${Mark} health=${health} />
          <${ObjectLink} id=${id}>${id.name}<//>
          ${id.namespace !== id.name && html`<small>${id.namespace}</small>`}
        </span>
        <small class=${message ? `tinted ${health}` : ""}>
          ${capitalized(message) || `Release ${revision ?? "pending"} · ${count(services.length, "service")}`}
        </small>
      </div>
      <${Addresses} urls=${addresses.slice(0, SHOWN_ADDRESSES)} />
    </li>
  `;
  const all = data.total > data.items.length && html`<a href=${listAddress(data.items[0].id)}>All ${data.total} Apps</a>`;
  return html`<${Section} title="Apps" aside=${all}><ul class="card rows">${data.items.map(row)}</ul><//>`;
}
