// Small components that all views use.

import { clock } from "/connection.js";
import { capitalized, duration, objectName } from "/format.js";
import { html, useLayoutEffect, useRef, useState, visible } from "/html.js";
import { objectAddress } from "/route.js";

const CIRCLE = "M1.75 8a6.25 6.25 0 1 0 12.5 0a6.25 6.25 0 1 0-12.5 0";
/** Paths in a square of 16. Each health has a shape of its own, so that none depends on its colour. */
export const ICONS = {
  healthy: `${CIRCLE}M5.5 8.2l1.8 1.8 3.2-3.7`,
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
  progressing: `${CIRCLE}M8 4.8V8l2 1.5`,
  unknown: `${CIRCLE}M6.3 6.5a1.7 1.7 0 1 1 1.7 1.8v.6M8 11.2v.1`,
  problem: `${CIRCLE}M6 6l4 4M10 6l-4 4`,
  neutral: `${CIRCLE}M5.5 8h5`,
  pulse: "M1.5 8h3l2-5 3 10 2-5h3",
  diagram: "M1.5 6h4v4h-4zM10.5 2h4v4h-4zM10.5 10h4v4h-4zM5.5 8H8M10.5 4H8v8h2.5",
  server: "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.8h.1M4.5 11.3h.1",
  network: "M6 1.5h4v4H6zM1.5 10.5h4v4h-4zM10.5 10.5h4v4h-4zM7 5.5l-3 5M9 5.5l3 5M5.5 12.5h5",
  layers: "M8 2l6 3.5L8 9 2 5.5zM2 10l6 3.5 6-3.5",
  prompt: "M3 4l4 4-4 4M9 12.5h4",
  list: "M5.5 4H14M5.5 8H14M5.5 12H14M2.3 4h.1M2.3 8h.1M2.3 12h.1",
  search: "M2.5 7a4.5 4.5 0 1 0 9 0a4.5 4.5 0 1 0-9 0M10.5 10.5L14 14",
  plus: "M8 3v10M3 8h10",
  copy: "M5.5 5.5h8v8h-8zM10.5 3V2.5h-8v8H3",
  check: "M3 8.5l3.5 3.5L13 4.5",
  theme: "M13.5 9.5A6 6 0 1 1 6.5 2.5a5 5 0 0 0 7 7z",
  exit: "M6.5 2.5h-4v11h4M6.5 8H14M11 5l3 3-3 3",
};

/** Health of `orlop status` for each verdict of `orlop why`. */
export const HEALTH = {
  Healthy: "healthy",
  Starting: "progressing",
  Notice: "warning",
  Unknown: "unknown",
  Broken: "problem",
};

export const Icon = ({ name }) =>
  html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[name]} /></svg>`;

export const Mark = ({ health }) =>
  html`<span class="mark ${health}" role="img" aria-label=${health}><${Icon} name=${health} /></span>`;

export const Note = ({ health, children }) =>
  html`<div class="note ${health}"><${Mark} health=${health} /><div>${children}</div></div>`;

/** What could not be checked or read. */
export const Gaps = ({ gaps }) =>
  gaps?.length > 0 && html`<${Note} health="unknown">${gaps.map((gap) => html`<p>${capitalized(gap)}</p>`)}<//>`;

export const Empty = ({ title, children }) =>
  html`<div class="empty"><strong>${title}</strong><div>${children}</div></div>`;

export const Loading = ({ children = "Loading…" }) => html`<div class="loading" role="status">${children}</div>`;

export const Section = ({ title, aside, children }) =>
  html`<section><div class="heading"><h2>${title}</h2>${aside}</div>${children}</section>`;

export const ObjectLink = ({ id, children }) => html`<a href=${objectAddress(id)}>${children ?? objectName(id)}</a>`;

/** Draws the data of a stream with the function `show`. An error is never drawn as empty data. */
export function Loaded({ stream: { data, error }, show }) {
  if (error) return html`<${Gaps} gaps=${[error]} />`;
  return data === undefined ? html`<${Loading} />` : show(data);
}

export function Age({ time }) {
  const seconds = (clock.use() - Date.parse(time)) / 1000;
  return html`<time datetime=${time} title=${time}>${Number.isNaN(seconds) ? "–" : duration(seconds)}</time>`;
}

export function CopyButton({ text }) {
  const [copied, setCopied] = useState();
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => setCopied(text),
      () => alert("The browser does not allow copying. Select the text instead."),
    );
  const [label, icon] = copied === text ? ["Copied", "check"] : ["Copy", "copy"];
  return html`
    <button type="button" class="quiet" aria-label=${label} title=${label} onClick=${copy}>
      <${Icon} name=${icon} />
    </button>
  `;
}

/** Text in a fixed width that can be copied. A control character in a pasted command could start another one. */
export const Code = ({ text, copied = visible(text) }) =>
  html`<div class="code"><pre tabindex="0">${text}</pre><${CopyButton} text=${copied} /></div>`;

/** Modal dialog, which is open as long as it is drawn. */
export function Dialog({ children, ...props }) {
  const ref = useRef();
  useLayoutEffect(() => {
    const opener = document.activeElement;
    ref.current.showModal();
    return () => queueMicrotask(() => opener?.focus());
  }, []);
  return html`<dialog ref=${ref} ...${props}>${children}</dialog>`;
}
