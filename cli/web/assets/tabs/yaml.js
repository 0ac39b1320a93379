// Tab with an object as YAML.

import { CopyButton } from "/components/basics.js";
import { html } from "/html.js";

/** Length above which the keys are not set apart, which takes an element for each. */
const MAX_HIGHLIGHTED = 100_000;

export function Yaml({ data: { yaml } }) {
  const parts = yaml.length > MAX_HIGHLIGHTED ? [yaml] : yaml.split(/^([ -]*\w[\w./-]*:)(?=\s)/m);
  const part = (text, index) => html`<span class=${index % 2 ? "muted" : undefined}>${text}</span>`;
  return html`<div class="code yaml"><pre tabindex="0">${parts.map(part)}</pre><${CopyButton} text=${yaml} /></div>`;
}
