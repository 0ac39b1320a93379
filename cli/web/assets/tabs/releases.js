// Tab with the releases of an App: who has made them and from what, what they have changed, and why one has failed.

import { ActionButton } from "/components/actions.js";
import { Age, Empty, Loaded, Mark } from "/components/basics.js";
import { Why } from "/components/findings.js";
import { useStream } from "/connection.js";
import { html, useState } from "/html.js";
import { logsAddress } from "/route.js";

/** Health and label of each phase of a revision. */
const PHASES = {
  Progressing: ["progressing", "Rolling out"],
  Observing: ["progressing", "Running, and observed for crashes"],
  Succeeded: ["healthy", "Succeeded"],
  RollingBack: ["problem", "Failed, rolling back"],
  RolledBack: ["problem", "Failed, rolled back"],
  Failed: ["problem", "Failed"],
  Superseded: ["neutral", "Replaced before its end"],
};

export function Releases({ id, offered }) {
  const card = (entry, index) => html`
    <${Release} key=${entry.release.number} id=${id} offered=${offered} isLatest=${index === 0} ...${entry} />
  `;
  const show = (all) =>
    all.length > 0
      ? html`<div class="stack">${all.map(card)}</div>`
      : html`<${Empty} title="No releases yet">Each orlop deploy that changes something makes one.<//>`;
  return html`<${Loaded} stream=${useStream("releases", { object: id })} show=${show} />`;
}

function Release({ id, offered, release, isLatest, isCurrent, hasFailed, base, changes }) {
  const { number, phase, author, startedAt, changeCause, commit, builds = [] } = release;
  const [health, label] = PHASES[phase];
  const [isAsked, setAsked] = useState(false);
  const lines = changes ?? ["Not known"];
  const title = `Roll back to release ${number}`;
  const buildLog = (name) => html`
    <a href=${logsAddress(id, { build: name })}>Build log <small>${name}</small></a>
  `;
  return html`
    <article class="card release">
      <div class="heading">
        <div>
          <h2 class="row"><${Mark} health=${health} />Release ${number}${isCurrent && " (current)"}</h2>
          <small>
            ${label} · <${Age} time=${startedAt} /> ago${author && ` by ${author.replace("system:serviceaccount:", "")}`}
          </small>
        </div>
        <div class="row">
          ${hasFailed && !isLatest && html`
            <button aria-expanded=${isAsked} onClick=${() => setAsked(!isAsked)}>Why it failed</button>
          `}
          ${!isLatest && !hasFailed && offered.includes("rollback") && html`
            <${ActionButton} name="rollback" title=${title} aria-label=${title} params=${{ object: id, revision: number }} />
          `}
        </div>
      </div>
      <dl class="facts">
        ${commit && html`
          <dt>Commit</dt>
          <dd>
            <code title=${commit.id}>${commit.id.slice(0, 7)}</code> ${commit.subject}
            ${commit.isDirty && html`<span class="tinted warning"> with uncommitted changes</span>`}
          </dd>
        `}
        ${changeCause && html`<dt>Description</dt><dd>${changeCause}</dd>`}
        <dt>Changes${base && base !== number - 1 ? ` since ${base}` : ""}</dt>
        <dd>${lines.length > 0 ? lines.map((line) => html`<p>${line}</p>`) : "None in its services"}</dd>
        ${builds.length > 0 && html`<dt>Builds</dt><dd class="chips">${builds.map(buildLog)}</dd>`}
      </dl>
      ${hasFailed && (isLatest || isAsked) && html`<div class="reason"><${Why} id=${id} revision=${number} /></div>`}
    </article>
  `;
}
