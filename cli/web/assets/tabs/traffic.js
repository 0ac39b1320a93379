// Tab with the requests of an App, their latency, and those that have failed.

import { Gaps, Section } from "/components/basics.js";
import { Table } from "/components/lists.js";
import { number } from "/format.js";
import { html } from "/html.js";
import { Charts } from "/tabs/charts.js";

export const Traffic = (props) => html`<${Charts} ...${props} stream="requests" more=${errorSection} />`;

function errorSection({ failures: { failedRequests = [], incomplete } = {} }) {
  const row = ({ status, path, count }) =>
    html`<tr><td>${status}</td><td>${number(count)}</td><td>${path || "Other or hidden paths"}</td></tr>`;
  const table = html`<${Table} columns=${["Status", "Requests", "Path"]}>${failedRequests.map(row)}<//>`;
  return html`
    <${Section} title="Errors in the last hour">
      <${Gaps} gaps=${incomplete && ["A gateway has not answered or has started since, so errors may be missing."]} />
      ${failedRequests.length > 0 ? table : html`<p class="muted">None were counted.</p>`}
    <//>
  `;
}
