// Registration of the actions, and their dialog: input, plan and command, confirmation, result.

import { Code, Dialog, Loading, Note } from "/components/basics.js";
import { Plan, RISKS } from "/components/plan.js";
import { connection, openStream } from "/connection.js";
import { capitalized, count, objectName } from "/format.js";
import { html, store, useLayoutEffect, useRef, useState } from "/html.js";

/** Milliseconds after the last key until a plan is requested. */
const TYPING_PAUSE = 500;

const ReplicasForm = ({ params, set }) => html`
  <label class="row">
    <span>Replicas</span>
    <input
      type="number"
      min="0"
      autofocus
      value=${params.replicas}
      onInput=${(event) => set({ replicas: event.target.value })}
    />
  </label>
`;

const YamlForm = ({ params, set }) => html`
  <textarea
    aria-label="YAML"
    rows="16"
    wrap="off"
    autofocus
    spellcheck=${false}
    autocapitalize="off"
    placeholder="Paste one or more manifests"
    value=${params.yaml}
    onInput=${(event) => set({ yaml: event.target.value })}
  />
`;

/** A `value` of null removes the variable. */
const VariableForm = ({ params: { variable, value }, set }) => html`
  <label class="row">
    <span>Name</span>
    <input autofocus=${!variable} value=${variable} onInput=${(event) => set({ variable: event.target.value })} />
  </label>
  ${value !== null && html`
    <textarea
      aria-label="Value"
      placeholder="Value"
      autofocus=${!!variable}
      spellcheck=${false}
      autocapitalize="off"
      value=${value}
      onInput=${(event) => set({ value: event.target.value })}
    />
  `}
`;

const DRAIN_FLAGS = {
  deleteEmptyDirData: "Evict pods with emptyDir volumes, and delete that data (--delete-emptydir-data)",
  force: "Evict pods without a controller, which nothing replaces (--force)",
};
const DrainForm = ({ params, set }) =>
  Object.entries(DRAIN_FLAGS).map(
    ([flag, label]) => html`
      <label class="row">
        <input
          type="checkbox"
          checked=${!!params[flag]}
          onChange=${(event) => set({ [flag]: event.target.checked })}
        />
        ${label}
      </label>
    `,
  );

const SilenceForm = ({ params, set }) => html`
  <label class="row">
    <span>For</span>
    <select value=${params.hours} onChange=${(event) => set({ hours: Number(event.target.value) })}>
      ${[1, 4, 24, 168].map((hours) => html`<option value=${hours}>${count(hours, "hour")}</option>`)}
    </select>
  </label>
`;

function RestoreForm({ params: { backups, backup = "" }, set }) {
  const isShared = backups.some((it) => it.cluster !== backups[0].cluster);
  const option = ({ id, created, cluster }) =>
    html`<option value=${id}>${new Date(created).toLocaleString()} (${id})${isShared && ` of ${cluster}`}</option>`;
  return html`
    <label class="row wrap">
      <span>Backup</span>
      <select value=${backup} onChange=${(event) => set({ backup: event.target.value })}>
        <option value="">Newest</option>
        ${backups.map(option)}
      </select>
    </label>
  `;
}

/** Actions of src/actions.rs, in the order of their buttons. `initial` gets the data of the stream `object`. */
const ACTIONS = {
  scale: { label: "Scale", Form: ReplicasForm, initial: ({ object }) => ({ replicas: String(object.spec.replicas) }) },
  restart: { label: "Restart" },
  rollback: { label: "Roll back" },
  cordon: { label: "Cordon" },
  uncordon: { label: "Uncordon" },
  drain: { label: "Drain", Form: DrainForm },
  edit: { label: "Edit", confirm: "Save", Form: YamlForm, initial: ({ yaml }) => ({ original: yaml, yaml }) },
  delete: { label: "Delete", isDestructive: true },
  apply: { label: "Apply YAML", confirm: "Apply", Form: YamlForm },
  fix: { label: "Apply fix" },
  silence: { label: "Silence", Form: SilenceForm },
  unsilence: { label: "End silence" },
  backUp: { label: "Back up now", confirm: "Back up" },
  restore: { label: "Restore", Form: RestoreForm, isDestructive: true },
  env: { label: "Save", Form: VariableForm, isInTab: true },
};

const current = store();
const result = store();
let resultTimer;

/** Opens the dialog of an action. No address does that, so a link cannot start one. */
export const startAction = (name, params, title) => current.set({ name, initial: params, title });

export function ActionButton({ name, params, title, children, ...props }) {
  const start = () => startAction(name, params, title);
  return html`
    <button disabled=${!!connection.use().outage} onClick=${start} ...${props}>
      ${children ?? ACTIONS[name].label}
    </button>
  `;
}

/** Buttons of the `offered` actions of an object. */
export const ActionButtons = ({ id, data, offered }) =>
  Object.entries(ACTIONS)
    .filter(([name, { isInTab }]) => offered.includes(name) && !isInTab)
    .map(
      ([name, { initial }]) =>
        html`<${ActionButton} key=${name} name=${name} params=${{ object: id, ...initial?.(data) }} />`,
    );

export function ActionDialog() {
  const action = current.use();
  return html`${action && html`<${OpenDialog} ...${action} />`}<div class="toast" role="status">${result.use()}</div>`;
}

/** Returns the state of an action with these parameters, and the function that confirms its preview. */
function useAction(params, delay, onDone) {
  const [state, setState] = useState({});
  const stream = useRef();
  useLayoutEffect(() => {
    setState({});
    if (!params) return;
    const handle = ({ data, end, error, isLost }) =>
      end ? onDone() : setState((state) => ({ ...state, ...data, error, isLost }));
    const timer = setTimeout(() => (stream.current = openStream("action", params, handle)), delay);
    return () => {
      clearTimeout(timer);
      stream.current?.close();
    };
  }, [params]);
  const confirm = () => {
    stream.current.send("confirm");
    setState({ ...state, isConfirmed: true });
  };
  return [state, confirm];
}

function OpenDialog({ name, initial, title }) {
  const { label, confirm: confirmLabel = label, Form, isDestructive } = ACTIONS[name];
  const heading = title ?? (initial.object ? `${label} ${objectName(initial.object)}` : label);
  const [params, setParams] = useState({ name, ...initial });
  const set = (fields) => setParams({ ...params, ...fields });
  const isEdited = (params.yaml ?? "") !== (initial.yaml ?? "");
  const lacksVariable = Form === VariableForm && (!params.variable || params.value === undefined);
  const needsInput = (Form === YamlForm && !isEdited) || lacksVariable;
  const close = () => current.set();
  const [state, confirm] = useAction(needsInput ? null : params, Form ? TYPING_PAUSE : 0, () => {
    close();
    result.set(`Applied: ${heading}`);
    clearTimeout(resultTimer);
    resultTimer = setTimeout(() => result.set(), 5000);
  });
  const { preview, error, isConfirmed, progress } = state;
  const isRunning = isConfirmed && !error;
  const mayConfirm = !connection.use().outage && preview && !error && !isConfirmed;
  const isHarmful =
    isDestructive ||
    preview?.plan?.verdict === "Broken" ||
    preview?.risks.some((risk) => RISKS[risk].health === "problem");
  const keepOpen = (event) => (isEdited || isRunning) && event.preventDefault();
  return html`
    <${Dialog}
      class="action"
      aria-labelledby="action-title"
      closedby=${isEdited || isRunning ? "none" : "closerequest"}
      onCancel=${keepOpen}
      onClose=${close}
    >
      <h2 id="action-title">${heading} <small>${initial.object?.namespace}</small></h2>
      <div class="stack" tabindex="0">
        ${Form && html`
          <fieldset class="stack" disabled=${isRunning}><${Form} params=${params} set=${set} /></fieldset>
        `}
        <div class="stack" aria-live="polite">
          ${needsInput ? html`
            <p class="muted">The plan appears as you type. Nothing changes until you confirm it.</p>
          ` : html`<${Outcome} ...${state} />`}
        </div>
      </div>
      <div class="row buttons">
        ${error && html`<button onClick=${() => set({})}>Plan again</button>`}
        <button disabled=${isRunning && !progress} onClick=${close}>
          ${isRunning && progress ? (preview.plan ? "Stop" : "Close") : "Cancel"}
        </button>
        <button class=${isHarmful ? "danger" : "primary"} disabled=${!mayConfirm} onClick=${confirm}>
          ${confirmLabel}
        </button>
      </div>
    <//>
  `;
}

function Outcome({ preview, error, isLost, isConfirmed, progress }) {
  if (isLost && isConfirmed)
    return html`<${Note} health="unknown">The connection was lost. The change may or may not have been made.<//>`;
  if (error) return html`<${Note} health="problem">${capitalized(error)}<//>`;
  if (isConfirmed) return html`<${Loading}>${progress ?? "Applying…"}<//>`;
  if (!preview) return html`<${Loading}>Trying it on a copy of the cluster…<//>`;
  const { plan = {}, objects = [], risks, command, evicted, summary = [] } = preview;
  const unplanned = ({ object, method, isTried }) => {
    const trial = isTried ? "passed a dry run" : "not tried, because it needs an earlier change";
    return {
      object,
      action: `${{ POST: "Created", PATCH: "Changed", DELETE: "Deleted" }[method]}; ${trial}`,
      fields: [],
    };
  };
  const changes = plan.changes?.length || evicted ? plan.changes : objects.map(unplanned);
  return html`
    ${risks.map((risk) => RISKS[risk]).map(({ health, text }) => health && html`
      <${Note} health=${health}><strong>${text}</strong><//>
    `)}
    ${summary.length > 0 && html`<ul class="card rows">${summary.map((line) => html`<li>${line}</li>`)}</ul>`}
    ${!preview.plan ? html`<p class="muted">Once confirmed, it continues if you close this page.</p>` : html`
      <${Plan}
        plan=${{ ...plan, changes: summary.length > 0 ? [] : changes }}
        hasRisk=${risks.some((risk) => RISKS[risk].health)}
      />
    `}
    ${evicted && html`
      <details>
        <summary>Cordons the node and evicts ${count(evicted.length, "pod")}</summary>
        <ul class="evidence">${evicted.map((pod) => html`<li>${pod}</li>`)}</ul>
      </details>
    `}
    ${command && html`<div><small>Equivalent command</small><${Code} text=${command} /></div>`}
  `;
}
