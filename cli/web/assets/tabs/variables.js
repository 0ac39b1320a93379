// Tab with the variables that the cluster has for an App.

import { ActionButton } from "/components/actions.js";
import { Code, Empty, Loaded, Section } from "/components/basics.js";
import { Table } from "/components/lists.js";
import { useStream } from "/connection.js";
import { capitalized } from "/format.js";
import { html, useState } from "/html.js";

/** The value reaches the browser only while it is revealed. */
function Value({ id, name }) {
  const [isRevealed, setRevealed] = useState(false);
  const stream = useStream("variables", isRevealed && { object: id, reveal: name });
  const show = ({ revealed }) => html`<${Code} text=${revealed ?? ""} copied=${revealed ?? ""} />`;
  const label = isRevealed ? "Hide" : "Reveal";
  return html`
    <button aria-label="${label} ${name}" onClick=${() => setRevealed(!isRevealed)}>${label}</button>
    ${isRevealed && html`<${Loaded} stream=${stream} show=${show} />`}
  `;
}

export function Variables({ id, offered }) {
  const button = (label, variable, value) => {
    const title = `${label} ${variable || "variable"}`;
    return offered.includes("env") && html`
      <${ActionButton} name="env" title=${title} aria-label=${title} params=${{ object: id, variable, value }}>
        ${label}
      <//>
    `;
  };
  const row = ({ name, state }) => html`
    <tr key=${name}>
      <td><code>${name}</code></td>
      <td>${capitalized(state)}</td>
      <td><${Value} id=${id} name=${name} /></td>
      <td><div class="row">${button("Change", name)}${state !== "generated" && button("Remove", name, null)}</div></td>
    </tr>
  `;
  const show = ({ variables }) =>
    variables.length > 0
      ? html`<${Table} columns=${["Name", "State", "Value", "Actions"]}>${variables.map(row)}<//>`
      : html`<${Empty} title="No variables in the cluster">Add one, or run orlop env set --from-file .env.<//>`;
  return html`
    <${Section} title="Variables" aside=${button("Add", "")}>
      <${Loaded} stream=${useStream("variables", { object: id })} show=${show} />
    <//>
  `;
}
