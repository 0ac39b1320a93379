// Tab with the volumes of an App, their replicas and their backups.

import { ActionButton } from "/components/actions.js";
import { Age, Empty, Gaps, Loaded, ObjectLink, Section } from "/components/basics.js";
import { Table } from "/components/lists.js";
import { Meter } from "/components/load.js";
import { useStream } from "/connection.js";
import { bytes, duration } from "/format.js";
import { html } from "/html.js";

const SHOWN_BACKUPS = 5;

/** Returns the rows of `orlop backup list`, the newest first. */
function parseBackups(table) {
  const rows = table.trim().split("\n").slice(1).map((line) => line.trim().split(/\s+/));
  return rows.reverse().map((it) => ({ id: it[0], created: it[1], failed: it.at(-2), cluster: it.at(-1) }));
}

export function Volumes({ id }) {
  const stream = useStream("volumes", { object: id });
  const { volumes = [], mayBackUp, mayRestore } = stream.data ?? {};
  // A new backup changes the times, which reads the list again.
  const listing = useStream("backups", mayBackUp && volumes.length > 0 && { after: volumes.map((it) => it.backedUp) });
  const backups = listing.data?.table && parseBackups(listing.data.table);
  const restore = (object) =>
    mayRestore && backups?.length > 0 && html`
      <${ActionButton} name="restore" params=${{ object, backups }} title="Restore ${object.name}" />
    `;
  const backUp = backups && html`<${ActionButton} name="backUp" params=${{}} />`;
  const show = () =>
    volumes.length > 0 ? html`
      <div class="tiles">
        ${volumes.map((it) => html`<${Volume} key=${it.id.name} ...${it}>${restore(it.id)}<//>`)}
      </div>
      ${mayBackUp && html`
        <${Section} title="Last backups" aside=${backUp}><${Loaded} stream=${listing} show=${backupTable} /><//>
      `}
    ` : html`<${Empty} title="No volumes">What the services write is lost when they are replaced.<//>`;
  return html`<${Loaded} stream=${stream} show=${show} />`;
}

function replicaText({ primary, replica, state, lagSeconds, exposure }) {
  if (!replica) return "No node has one";
  if (exposure) return `From ${primary} to ${replica}, not protected: ${exposure}`;
  const lag = lagSeconds === null ? "lag unknown" : `${duration(lagSeconds)} behind`;
  return `From ${primary} to ${replica}, ${{ copying: "first copy not complete", takingOver: "taking over" }[state] ?? lag}`;
}

const Volume = ({ id, size, used, replica, isExcluded, hasFailed, backedUp, children }) => html`
  <article class="card node">
    <div class="heading"><h2><${ObjectLink} id=${id}>${id.name}<//></h2>${children}</div>
    <${Meter} label="Used" resource=${{ allocatable: size }} used=${used} format=${bytes} />
    <dl class="facts">
      <dt>Size</dt><dd>${bytes(size)}</dd>
      <dt>Replica</dt><dd>${replica ? replicaText(replica) : "None"}</dd>
      <dt>Backup</dt>
      <dd>
        ${backedUp ? html`<${Age} time=${backedUp} /> ago` : isExcluded ? "Excluded" : "None"}
        ${hasFailed && html`<p class="tinted problem">The last backup could not read it.</p>`}
      </dd>
    </dl>
  </article>
`;

function backupTable({ table, failure }) {
  if (failure) return html`<${Gaps} gaps=${[failure]} />`;
  const backups = parseBackups(table);
  if (backups.length === 0) return html`<p class="muted">There is no backup yet.</p>`;
  const row = ({ id, created, failed }) => html`
    <tr key=${id}><td>${id}</td><td><${Age} time=${created} /></td><td>${failed > 0 ? "Incomplete" : "Complete"}</td></tr>
  `;
  return html`<${Table} columns=${["Backup", "Age", "State"]}>${backups.slice(0, SHOWN_BACKUPS).map(row)}<//>`;
}
