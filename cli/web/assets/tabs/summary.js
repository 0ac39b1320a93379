// Tab with the answer of `orlop why`, the application around an object, its pods and its main fields.

import { Age, Code, Gaps, Loaded, ObjectLink, Section } from "/components/basics.js";
import { Diagram } from "/components/diagram.js";
import { Why } from "/components/findings.js";
import { METADATA_COLUMNS, PodTable, Table } from "/components/lists.js";
import { useNamespace, useStream } from "/connection.js";
import { cellText } from "/format.js";
import { html, useState } from "/html.js";

export function Summary({ id, data, offered }) {
  const { object } = data;
  const namespace = useNamespace(id);
  const {
    items: applications,
    gaps,
    caveats,
  } = useStream("applications", id.namespace && { namespace, object: id }).data ?? {};
  const hasData = !id.group && ["Secret", "ConfigMap"].includes(id.kind) && object.data;
  return html`
    <${Why} id=${id} />
    ${applications?.length > 0 && html`
      <${Diagram} applications=${applications} namespace=${id.namespace} />
      <${Gaps} gaps=${offered.includes("pods") ? gaps : [...gaps, ...caveats]} />
    `}
    ${offered.includes("pods") && html`<${Section} title="Pods"><${PodTable} object=${id} /><//>`}
    ${hasData && html`<${Data} id=${id} values=${object.data} />`}
    <${Section} title="Details"><${Details} ...${data} /><//>
    <${Conditions} conditions=${object.status?.conditions} />
  `;
}

function Details({ object: { metadata }, columns, cells }) {
  const row = (name, value) => value && html`<dt>${name}</dt><dd>${value}</dd>`;
  const chips = (items) => items?.length > 0 && html`<p class="chips">${items}</p>`;
  const owner = ({ apiVersion, kind, name }) => html`
    <${ObjectLink} id=${{ group: apiVersion.replace(/\/?[^/]*$/, ""), kind, name, namespace: metadata.namespace }} />
  `;
  const annotations = Object.entries(metadata.annotations ?? {}).filter(
    ([key]) => !key.endsWith("/last-applied-configuration"),
  );
  return html`
    <dl class="card facts">
      ${columns.map(({ name }, index) => !METADATA_COLUMNS.includes(name) && row(name, cellText(cells?.[index])))}
      ${row("Created", html`<${Age} time=${metadata.creationTimestamp} /> ago`)}
      ${row("Owned by", chips(metadata.ownerReferences?.map(owner)))}
      ${row("Labels", chips(Object.entries(metadata.labels ?? {}).map(([key, value]) => html`
        <span>${key}=${value}</span>
      `)))}
      ${row("Annotations", annotations.length > 0 && annotations.map(([key, value]) => html`
        <p class="cut"><span class="muted">${key}:</span> ${value}</p>
      `))}
    </dl>
  `;
}

function Conditions({ conditions }) {
  if (!Array.isArray(conditions) || conditions.length === 0) return null;
  const row = (it) => html`
    <tr>
      <td>${cellText(it?.type)}</td>
      <td>${cellText(it?.status)}</td>
      <td class="long">${cellText(it?.message || it?.reason)}</td>
      <td><${Age} time=${cellText(it?.lastTransitionTime)} /></td>
    </tr>
  `;
  return html`
    <${Section} title="Conditions">
      <${Table} columns=${["Type", "Status", "Message", "For"]}>${conditions.map(row)}<//>
    <//>
  `;
}

function Data({ id, values }) {
  const row = ([name, text]) => html`
    <dt>${name}</dt>
    <dd>
      ${id.kind === "Secret" ? html`<${SecretValue} key=${name} id=${id} name=${name} />` : html`
        <${Code} text=${text} copied=${text} />
      `}
    </dd>
  `;
  return html`<${Section} title="Data"><dl class="card facts">${Object.entries(values).map(row)}</dl><//>`;
}

/** The value reaches the browser only while it is revealed. */
function SecretValue({ id, name }) {
  const [isRevealed, setRevealed] = useState(false);
  const stream = useStream("secretValue", isRevealed && { object: id, key: name });
  const show = ({ text, base64 }) =>
    html`<${Code} text=${text ?? base64} copied=${text} />${base64 && html`<small>Binary data, in Base64</small>`}`;
  const label = isRevealed ? "Hide" : "Reveal";
  return html`
    <button aria-label="${label} ${name}" onClick=${() => setRevealed(!isRevealed)}>${label}</button>
    ${isRevealed && html`<${Loaded} stream=${stream} show=${show} />`}
  `;
}
