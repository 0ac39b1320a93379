// Report of `orlop plan`, and the risks of a change.

import { HEALTH, Note } from "/components/basics.js";
import { capitalized, count, objectName } from "/format.js";
import { html } from "/html.js";

export const RISKS = {
  RestartsPods: { text: "This replaces pods." },
  AffectsOthers: { text: "This affects other applications.", health: "warning" },
  SkipsCleanup: { text: "This skips the cleanup that a finalizer waits for.", health: "problem" },
  WeakensSecurity: { text: "This can weaken security.", health: "problem" },
  DeletesData: { text: "This can delete data.", health: "problem" },
};

function podEffect({ stopped, started, preempted, pending, readyBefore, readyAfter }) {
  const effects = Object.entries({ stopped, started, preempted, "left pending": pending }).filter(
    ([, pods]) => pods > 0,
  );
  return [
    ...effects.map(([effect, pods]) => `${count(pods, "pod")} ${effect}`),
    `${readyBefore} → ${readyAfter} ready`,
  ].join(", ");
}

const serviceEffect = ({ before, after, fewest }) =>
  `${before} → ${count(after, "ready endpoint")}, at least ${fewest} meanwhile`;

const failoverEffect = ({ replica, lagSeconds }) =>
  `Moves to ${replica}, and loses ${lagSeconds === null ? "the writes of an unknown time" : `at most the writes of the last ${lagSeconds} s`}`;

export function Plan({ plan, hasRisk }) {
  const { verdict, incomplete, quorum, omitted, problems = [], assumptions = [] } = plan;
  const row = (id, text) => html`<dt>${objectName(id)} <small>${id.namespace}</small></dt><dd>${text}</dd>`;
  const fields = (lines) => lines.map((line) => html`<p><code>${line}</code></p>`);
  return html`
    <div class="stack">
      <${Note} health=${hasRisk && verdict === "Healthy" ? "neutral" : HEALTH[verdict]}>
        ${verdict === "Healthy" && html`<p>No ${hasRisk && "other "}problem appeared on a copy of the cluster.</p>`}
        ${problems.map((problem) => html`<p>${problem}</p>`)}
        ${incomplete && html`<p>The effects are not fully known, because ${incomplete}.</p>`}
      <//>
      <dl class="facts effects">
        ${plan.changes?.map((it) => row(it.object, it.fields.length > 0 ? fields(it.fields) : it.action))}
        ${plan.workloads?.map((it) => row(it.workload, podEffect(it)))}
        ${plan.services?.map((it) => row(it.service, serviceEffect(it)))}
        ${plan.strandedVolumes?.map((id) => row(id, "No other node can use its volume"))}
        ${plan.failovers?.map((it) => row({ ...it, kind: "PersistentVolumeClaim" }, failoverEffect(it)))}
        ${plan.lostReplicas?.map((id) => row(id, "Its volume loses its replica"))}
        ${quorum && html`
          <dt>Quorum</dt>
          <dd>${quorum.remaining} of ${count(quorum.voters, "server")} left, ${quorum.needed} needed</dd>
        `}
      </dl>
      ${omitted > 0 && html`<p class="muted">And ${omitted} more.</p>`}
      ${assumptions.length > 0 && html`
        <details>
          <summary>What this assumes</summary>
          <ul class="evidence">${assumptions.map((it) => html`<li>${capitalized(it)}</li>`)}</ul>
        </details>
      `}
    </div>
  `;
}
