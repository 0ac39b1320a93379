// Findings and fixes of `orlop why`.

import { ActionButton } from "/components/actions.js";
import { Code, Gaps, HEALTH, Loaded, Mark, ObjectLink } from "/components/basics.js";
import { RISKS } from "/components/plan.js";
import { useStream } from "/connection.js";
import { capitalized, count } from "/format.js";
import { html } from "/html.js";

const CONFIDENCE = {
  Simulated: "Simulated on a copy of the cluster",
  Observed: "Matches an observation",
  Guess: "A guess",
};

/** Answer of `orlop why` about an object, with its fixes, or about the failure of its `revision`. */
export function Why({ id, revision }) {
  const show = ({ findings, fixes, gaps }) => html`
    <section class="card why" aria-label=${revision ? `Why release ${revision} failed` : "Why"}>
      ${findings.map((finding) => html`<${Finding} finding=${finding} />`)}
      ${!revision && html`<${Fixes} fixes=${fixes} question=${{ object: id }} />`}
    </section>
    <${Gaps} gaps=${gaps} />
  `;
  return html`<${Loaded} stream=${useStream("why", { object: id, revision })} show=${show} />`;
}

/** A finding with its evidence and the tree of its causes. */
export function Finding({ finding, isCause, children }) {
  const { verdict, object, message, field, evidence, causes, similar, omittedCauses } = finding;
  return html`
    <div class="finding">
      <${Mark} health=${HEALTH[verdict]} />
      <div>
        <p class="statement">
          ${isCause && html`<span class="muted">because </span>`}
          <${ObjectLink} id=${object} /> ${message}
          ${similar > 0 && `, as ${count(similar, "other pod")}`}.
        </p>
        ${(field || evidence) && html`
          <ul class="evidence">
            ${field && html`<li><code>${field}</code></li>`}
            ${evidence?.map((line) => html`<li>${line.startsWith("log: ") ? html`<code>${line}</code>` : line}</li>`)}
          </ul>
        `}
        ${children}
        ${causes?.map((cause) => html`<${Finding} finding=${cause} isCause />`)}
        ${omittedCauses > 0 && html`<p class="muted">And ${count(omittedCauses, "more cause")}.</p>`}
      </div>
    </div>
  `;
}

/** Fixes, with a button for each that the user may apply. `question` has the parameters that lead to the same answer. */
export function Fixes({ fixes, question }) {
  const first = fixes.find((fix) => fix.key);
  return fixes.map((fix) => {
    const title = capitalized(fix.summary);
    const notes = [
      `${CONFIDENCE[fix.confidence]}${fix.caveat && `; ${fix.caveat}`}.`,
      ...fix.risks.map((risk) => RISKS[risk].text),
    ];
    return html`
      <div class="fix" key=${fix.key ?? title}>
        <div>
          <p>${title}</p>
          <small>${notes.join(" ")}</small>
          ${fix.changes?.length > 0 && html`<${Code} text=${fix.changes.join("\n")} />`}
          ${!fix.key && fix.command && html`<${Code} text=${fix.command} />`}
        </div>
        ${fix.key && html`
          <${ActionButton}
            name="fix"
            class=${fix === first ? "primary" : ""}
            aria-label="Review fix: ${title}"
            title=${title}
            params=${{ ...question, key: fix.key }}
          >
            Review fix
          <//>
        `}
      </div>
    `;
  });
}
