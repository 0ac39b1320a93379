// View of the alerts and their silences.

import { ActionButton } from "/components/actions.js";
import { Age, Code, Empty, Gaps, Loaded, Mark, Section } from "/components/basics.js";
import { useStream } from "/connection.js";
import { objectName } from "/format.js";
import { html } from "/html.js";

export function Alerts() {
  const stream = useStream("alerts", {});
  const show = (data) =>
    data ? html`<${Listing} ...${data} />` : html`
      <${Empty} title="No receiver">
        Nobody is told of problems. Add one:<${Code} text="orlop alerts add ntfy https://ntfy.sh/TOPIC" />
      <//>
    `;
  return html`<h1>Alerts</h1><${Loaded} stream=${stream} show=${show} />`;
}

function Listing({ state, record, silences, maySilence }) {
  const alerts = state?.alerts.filter((it) => it.phase !== "Resolved") ?? [];
  const button = (name, params, label) =>
    maySilence && html`<${ActionButton} name=${name} params=${params}>${label}<//>`;
  const subject = (id) => html`<strong>${id ? objectName(id) : "All alerts"} <small>${id?.namespace}</small></strong>`;
  const alert = ({ source, reason, phase, started, text }) => html`
    <li>
      <div class="heading">
        <span class="row"><${Mark} health=${phase === "Firing" ? "problem" : "warning"} />${subject(source)}</span>
        ${button("silence", { object: source, hours: 4 })}
      </div>
      <p>${text.split("\n")[0] || reason}</p>
      <small>${phase}, first seen <${Age} time=${started} /> ago</small>
    </li>
  `;
  const silence = ({ object, until }) => html`
    <li class="heading">
      <p>${subject(object)} until ${new Date(until).toLocaleString()}</p>
      ${button("unsilence", { object, hours: 0 })}
    </li>
  `;
  const list = (all, row) =>
    all.length > 0 ? html`<ul class="card rows">${all.map(row)}</ul>` : html`<p class="muted">None.</p>`;
  return html`
    <${Gaps} gaps=${record?.errors ?? ["No server has looked for problems yet."]} />
    <${Gaps} gaps=${record?.omitted > 0 && [`${record.omitted} more problems get no alert. The overview has them.`]} />
    <${Section} title="Firing and pending">${list(alerts, alert)}<//>
    <${Section} title="Silences" aside=${button("silence", { hours: 1 }, "Silence all")}>${list(silences, silence)}<//>
  `;
}
