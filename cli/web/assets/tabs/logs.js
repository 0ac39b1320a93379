// Tab with the logs of all pods of an object, also of ended ones. With ?build=NAME, it has the log of that build.

import { Gaps } from "/components/basics.js";
import { Filter } from "/components/lists.js";
import { connection, openStream } from "/connection.js";
import { count, number } from "/format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "/html.js";
import { route, setQuery, usePaging } from "/route.js";

/** Number of lines that are kept, and of those that are drawn. */
const [KEPT, DRAWN] = [10_000, 1000];
const TIME = new Intl.DateTimeFormat("en", { dateStyle: "short", timeStyle: "medium", hourCycle: "h23" });
/** Pause in milliseconds before a search starts, so that not each key starts one. */
const TYPING_PAUSE = 250;

function useLogs(params, attempt) {
  const [state, setState] = useState({ lines: [] });
  useEffect(() => {
    let [lines, lastKey] = [[], 0];
    let stream;
    const receive = ({ data = [], error, code, end }) => {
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
    };
    const timer = setTimeout(() => (stream = openStream("logs", params, receive)), TYPING_PAUSE);
    return () => {
      clearTimeout(timer);
      stream?.close();
    };
  }, [connection.use().epoch, attempt, JSON.stringify(params)]);
  return state;
}

function drawLine({ key, time, pod, container, text }, owner, search) {
  if (!pod) return html`<div key=${key} class="tinted warning">Warning: ${text}</div>`;
  const parts = search ? text.split(search) : [text];
  const source = pod === owner ? container : `${pod.replace(/.*-/, "")}/${container}`;
  return html`
    <div key=${key}>
      <time>${time > 0 && TIME.format(time)}</time>
      <span class="source cut" title="${pod}/${container}">${source}</span>
      <span>${parts.map((part, index) => html`<${index % 2 ? "mark" : "span"}>${part}<//>`)}</span>
    </div>
  `;
}

/** Returns the names of the containers of an App. Those of a Compose project are named after their services. */
function services(app) {
  const containers = (app?.spec?.objects ?? []).flatMap(
    ({ spec }) => (spec?.jobTemplate?.spec ?? spec)?.template?.spec?.containers ?? [],
  );
  return [...new Set(containers.map(({ name }) => name))].sort();
}

function Controls({ query, names }) {
  const set = (name) => (event) => setQuery({ [name]: event.target.value || undefined });
  const time = (name, label) => html`
    <label class="row">${label}<input type="datetime-local" value=${query[name] ?? ""} onChange=${set(name)} /></label>
  `;
  const toggleRegex = (event) => setQuery({ regex: event.target.checked ? "1" : undefined });
  return html`
    <div class="row wrap">
      <${Filter} label="Search the logs" />
      <label class="row"><input type="checkbox" checked=${!!query.regex} onChange=${toggleRegex} />Regex</label>
      ${time("since", "From")} ${time("until", "To")}
      ${names.length > 1 && !query.build && html`
        <select aria-label="Service" value=${query.service ?? ""} onChange=${set("service")}>
          ${["", ...names].map((name) => html`<option key=${name} value=${name}>${name || "All services"}</option>`)}
        </select>
      `}
      ${query.build && html`
        <button onClick=${() => setQuery({ build: undefined })}>Close the log of build ${query.build}</button>
      `}
    </div>
  `;
}

export function Logs({ id, data }) {
  const [attempt, setAttempt] = useState(0);
  const { query } = route.use();
  const { filter } = usePaging();
  const literal = filter.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
  // The fields have the local time of the browser.
  const [since, until] = [query.since, query.until].map((text) => text && new Date(text).toJSON());
  const pattern = query.regex ? filter : literal && `(?i)${literal}`;
  const container = query.build ? undefined : query.service;
  const params = { object: id, build: query.build, container, since, until, pattern };
  const { lines, error, isLive, end } = useLogs(params, attempt);
  const { outage } = connection.use();
  useEffect(() => {
    if (error && !outage) setAttempt(attempt + 1);
  }, [outage]);
  // Lines would move away from a reader who has scrolled up.
  const [paused, setPaused] = useState();
  useEffect(() => setPaused(), [JSON.stringify(params)]);
  const search = filter && !query.regex && new RegExp(`(${literal})`, "i");
  const matching = (lines.length > 0 && paused) || lines;
  const box = useRef();
  useLayoutEffect(() => {
    if (!paused) box.current.scrollTop = box.current.scrollHeight;
  });
  const onScroll = ({ target }) =>
    setPaused(target.scrollHeight - target.scrollTop - target.clientHeight > 40 ? matching : undefined);
  const state = (paused && "Paused") || (isLive && "Following") || (error || end ? "Ended" : "Connecting");
  return html`
    <section aria-label="Logs">
      <div class="heading">
        <${Controls} query=${query} names=${id.kind === "App" ? services(data?.object) : []} />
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
        ${matching.length === 0 && end && html`<p class="muted">No lines found.</p>`}
        ${matching.length === 0 && isLive && html`
          <p class="muted">
            ${filter ? "No line matches yet." : "No output yet. Lines appear here when a container writes them."}
          </p>
        `}
      </div>
    </section>
  `;
}
