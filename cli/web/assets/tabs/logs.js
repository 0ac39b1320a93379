// Tab with the logs of all pods of an object.

import { Gaps } from "/components/basics.js";
import { Filter } from "/components/lists.js";
import { connection, openStream } from "/connection.js";
import { count, number } from "/format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "/html.js";
import { usePaging } from "/route.js";

/** Number of lines that are kept and searched, and of those that are drawn. */
const [KEPT, DRAWN] = [10_000, 500];
const TIME = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });

function useLogs(id, attempt) {
  const [state, setState] = useState({ lines: [] });
  useEffect(() => {
    let [lines, lastKey] = [[], 0];
    return openStream("logs", { object: id }, ({ data = [], error, code, end }) => {
      const latest = lines.at(-1)?.time ?? 0;
      const added = data.map(({ time, warning, ...line }) => ({
        text: warning,
        ...line,
        key: ++lastKey,
        time: Date.parse(time) || latest,
      }));
      lines =
        code === 403
          ? []
          : lines
              .concat(added)
              .sort((a, b) => a.time - b.time)
              .slice(-KEPT);
      setState({ lines, error, isLive: !error && !end, end });
    }).close;
  }, [connection.use().epoch, attempt]);
  return state;
}

function drawLine({ key, time, pod, container, text }, owner, search) {
  if (!pod) return html`<div key=${key} class="tinted warning">Warning: ${text}</div>`;
  const parts = search ? text.split(search) : [text];
  const source = pod === owner ? container : `${pod.replace(/.*-/, "")}/${container}`;
  return html`
    <div key=${key}>
      <time>${TIME.format(time)}</time>
      <span class="source cut" title="${pod}/${container}">${source}</span>
      <span>${parts.map((part, index) => html`<${index % 2 ? "mark" : "span"}>${part}<//>`)}</span>
    </div>
  `;
}

export function Logs({ id }) {
  const [attempt, setAttempt] = useState(0);
  const { lines, error, isLive, end } = useLogs(id, attempt);
  const { outage } = connection.use();
  useEffect(() => {
    if (error && !outage) setAttempt(attempt + 1);
  }, [outage]);
  // Lines would move away from a reader who has scrolled up.
  const [paused, setPaused] = useState();
  const { filter } = usePaging();
  const search = filter && new RegExp(`(${filter.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
  const all = (lines.length > 0 && paused) || lines;
  const matching = search
    ? all.filter((line) => !line.pod || search.test(line.text) || search.test(`${line.pod}/${line.container}`))
    : all;
  const box = useRef();
  useLayoutEffect(() => {
    if (!paused) box.current.scrollTop = box.current.scrollHeight;
  });
  const onScroll = ({ target }) =>
    setPaused(target.scrollHeight - target.scrollTop - target.clientHeight > 40 ? all : undefined);
  const state = (paused && "Paused") || (isLive && "Following") || (error || end ? "Ended" : "Connecting");
  return html`
    <section aria-label="Logs">
      <div class="heading">
        <${Filter} label="Search the logs" />
        <div class="row">
          <small>
            ${state} · ${matching.length > DRAWN && `last ${number(DRAWN)} of `}
            ${count(matching.length, "line")}
          </small>
          ${paused && html`<button onClick=${() => setPaused()}>Follow</button>`}
          ${error && html`<button onClick=${() => setAttempt(attempt + 1)}>Try again</button>`}
        </div>
      </div>
      <${Gaps} gaps=${error && [error]} />
      <div
        class="card logs"
        role="log"
        aria-live="off"
        aria-label="Lines"
        tabindex="0"
        ref=${box}
        onScroll=${onScroll}
      >
        ${matching.slice(-DRAWN).map((line) => drawLine(line, id.name, search))}
        ${matching.length === 0 && isLive && html`
          <p class="muted">
            ${filter ? "No line matches yet." : "No output yet. Lines appear here when a container writes them."}
          </p>
        `}
      </div>
    </section>
  `;
}
