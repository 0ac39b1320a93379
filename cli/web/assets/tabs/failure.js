// Tab with what would happen if a node failed.

import { Code, Loaded, Section } from "/components/basics.js";
import { Plan } from "/components/plan.js";
import { useStream } from "/connection.js";
import { html } from "/html.js";

export function Failure({ id: { name } }) {
  const show = ({ plan, command }) => html`<${Plan} plan=${plan} /><${Code} text=${command} />`;
  return html`
    <${Section} title="If ${name} failed now">
      <${Loaded} stream=${useStream("nodeFailure", { name })} show=${show} />
    <//>
  `;
}
