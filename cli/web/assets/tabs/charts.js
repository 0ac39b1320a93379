// Tab with the history of an object. Rollouts and restarts are marked.

import { Empty, Gaps, Loaded } from "/components/basics.js";
import { useStream } from "/connection.js";
import { bytes, cores, count, number } from "/format.js";
import { html, useLayoutEffect, useRef, useState } from "/html.js";
import { route, setQuery } from "/route.js";

const RANGES = new Map(Object.entries({ "10m": 600, "1h": 3600, "6h": 21600, "24h": 86400 }));
const HEIGHT = 190;
const TIME = new Intl.DateTimeFormat("en", { timeStyle: "short", hourCycle: "h23" });
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);

const perSecond = (sum, step) => sum / step;
const rate = (value) => `${number(value)}/s`;
const latency = (seconds) => `${number(1000 * seconds)} ms`;
/** Charts by the series of docs/guides/history.md. `derive` gets a sum, the seconds of its step, and its requests. */
const CHARTS = [
  { series: "cpuCores", title: "CPU", format: cores },
  { series: "memoryBytes", title: "Memory", format: bytes },
  {
    series: "throttledSeconds",
    title: "Time throttled",
    format: (value) => `${number(100 * value)}%`,
    derive: perSecond,
  },
  { series: "usedBytes", title: "Used space", format: bytes },
  { series: "requests", title: "Requests", format: rate, derive: perSecond },
  { series: "errors", title: "Errors (5xx)", format: rate, derive: perSecond },
  {
    series: "requestSeconds",
    title: "Mean latency",
    format: latency,
    derive: (sum, _, requests) => (requests ? sum / requests : null),
  },
  ...["p50", "p95", "p99"].map((series) => ({ series, title: `Latency ${series}`, format: latency })),
];

/** Charts of a `stream` with a history. `more` draws further parts of its data. */
export function Charts({ id, offered, stream = "history", more }) {
  const range = [route.use().query.range, "1h"].find((it) => RANGES.has(it));
  const history = useStream(stream, { object: id, seconds: RANGES.get(range) });
  const revisions = useStream("revisions", offered.includes("revisions") && { object: id }).data ?? [];
  return html`
    <section aria-label="Charts">
      <div class="heading">
        <div class="segments" role="group" aria-label="Period">
          ${[...RANGES.keys()].map((it) => html`
            <button aria-pressed=${it === range} onClick=${() => setQuery({ range: it })}>${it}</button>
          `)}
        </div>
        <small class="row legend"><span class="progressing">Rollout</span><span class="problem">Restart</span></small>
      </div>
      <${Loaded} stream=${history} show=${(list) => html`<${History} list=${list} revisions=${revisions} />`} />
      ${history.data && more?.(history.data)}
    </section>
  `;
}

function History({ list: { items, end, stepSeconds, incomplete }, revisions }) {
  const gaps = html`<${Gaps} gaps=${incomplete && ["Some nodes have not answered, so the values may be too low."]} />`;
  const series = items[0]?.series;
  if (!series)
    return html`
      ${gaps}
      <${Empty} title="No measurements in this period">
        Nodes take a sample of running pods and used routes every 10 seconds.
      <//>
    `;
  const timesOf = (values) =>
    values.map((_, index) => Date.parse(end) / 1000 - (values.length - 1 - index) * stepSeconds);
  const restarts = series.restarts?.values ?? [];
  const marks = [
    ...revisions.map((it) => ({
      time: Date.parse(it.started) / 1000,
      health: "progressing",
      label: `Revision ${it.number}`,
    })),
    ...timesOf(restarts).flatMap((time, index) =>
      restarts[index] > 0 ? [{ time, health: "problem", label: count(restarts[index], "restart") }] : [],
    ),
  ];
  const chart = ({ series: name, title, format, derive }) => {
    const { values, peaks = values } = series[name];
    const point = (value, index) => {
      // The last step is not complete.
      if (value === null || index === values.length - 1) return null;
      return derive ? derive(value, stepSeconds, series.requests?.values[index]) : value;
    };
    return html`
      <${Chart}
        key=${name}
        title=${title}
        format=${format}
        times=${timesOf(values)}
        values=${peaks.map(point)}
        latest=${values.map(point).at(-2)}
        marks=${marks}
      />
    `;
  };
  return html`${gaps}<div class="halves">${CHARTS.filter((it) => series[it.series]).map(chart)}</div>`;
}

/** Returns the options of uPlot. Its colours are readable on both themes, since a canvas does not follow them. */
function plotOptions(format, onCursor) {
  const axis = {
    stroke: "#7c828e",
    font: `12px ${getComputedStyle(document.body).fontFamily}`,
    ticks: { show: false },
  };
  return {
    width: 300,
    height: HEIGHT,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, __, max) => [0, 1.15 * max || 1] } },
    series: [{}, { stroke: "#7c828e", fill: "#7c828e26", width: 1.5, points: { show: false } }],
    axes: [
      {
        ...axis,
        size: 26,
        space: 80,
        grid: { show: false },
        values: (_, times) => times.map((time) => TIME.format(1000 * time)),
      },
      {
        ...axis,
        size: 68,
        grid: { stroke: "#7c828e26", width: 1 },
        values: (_, values) => values.map(format),
        ...(format === bytes && { incrs: POWERS_OF_TWO }),
      },
    ],
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx)] },
  };
}

function Chart({ title, format, times, values, latest, marks }) {
  const [element, plot] = [useRef(), useRef()];
  const [cursor, setCursor] = useState(null);
  useLayoutEffect(() => {
    plot.current = new uPlot(plotOptions(format, setCursor), [times, values], element.current);
    const observer = new ResizeObserver(([entry]) =>
      plot.current.setSize({ width: entry.contentRect.width, height: HEIGHT }),
    );
    observer.observe(element.current);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => plot.current.setData([times, values]), [values]);
  const text = (value) => (typeof value === "number" ? format(value) : "no data");
  const known = values.filter((value) => value !== null);
  const summary = `${text(latest)} now${known.length > 0 ? `, at most ${format(Math.max(...known))}` : ""}`;
  const shown = marks
    .filter(({ time }) => time >= times[0])
    .map((it) => ({ ...it, label: `${it.label} at ${TIME.format(1000 * it.time)}` }));
  const left = (time) => `${Math.min(100, (100 * (time - times[0])) / (times.at(-1) - times[0]))}%`;
  return html`
    <article class="card chart">
      <div class="heading">
        <h2>${title}</h2>
        <small>${times[cursor] ? `${text(values[cursor])} at ${TIME.format(1000 * times[cursor])}` : summary}</small>
      </div>
      <div
        class="plot"
        role="img"
        aria-label=${[`${title}: ${summary}`, ...shown.slice(0, 10).map((it) => it.label)].join(". ")}
      >
        <div ref=${element} />
        <div class="marks">
          ${shown.map(({ time, health, label }) => html`
            <span class=${health} title=${label} style=${{ left: left(time) }} />
          `)}
        </div>
      </div>
    </article>
  `;
}
