// Memory of two tabs while pods come and go: one goes through the views, and the other stays on a Deployment.
// $ orlop up --runtime hollow --nodes 3

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { gone, logIn, scenario, shows } from "../browser.js";
import { TIMEOUT, apply, deployment, orlop, rolledOut, service, startUi } from "../cluster.js";

const DURATION = 60_000 * (process.env.ORLOP_TEST_CHURN_MINUTES ?? 60);
/** Maximum growth from the second quarter of the time to the last. In the first, V8 still compiles the code. */
const MAX_GROWTH = { heapKiB: 512, nodes: 50, listeners: 5 };
const WEB = "object/Deployment.apps/default/web";
const VIEWS = [
  ["", "node-1"],
  ["applications", "web"],
  ["nodes", "node-1"],
  ["resources/Pod", "web-"],
  ["resources/ReplicaSet.apps", "web-"],
  [`${WEB}/events`, "Scaled"],
  [`${WEB}/revisions`, "(current)"],
  [`${WEB}/yaml`, "replicas:"],
  [`${WEB}/charts`, "24h"],
  [WEB, "Conditions"],
];

/** Replaces all pods, and makes a problem appear and disappear, while a tab visits each view and two dialogs. */
async function churn(tab, round) {
  const image = `example.com/web:round-${round}`;
  const stuck = deployment(`stuck-${round}`, { pod: { nodeSelector: { disk: "none" } } });
  await apply(deployment("web", { replicas: 6, container: { image } }), service("web"), stuck);
  for (const [index, [path, text]] of VIEWS.entries()) {
    await tab.go(path, text);
    if (index % 3 === 0) await orlop(`scale deployment web --replicas ${index % 2 ? 6 : 9}`);
    await sleep(1500);
  }
  await tab.role("button", "Restart").click();
  await shows(tab.dialog, "Equivalent command");
  await tab.closeDialog("Cancel");
  await tab.page.keyboard.press("/");
  await tab.role("combobox", "Search").fill("web");
  await shows(tab.dialog, "Deployment");
  await tab.page.keyboard.press("Escape");
  await gone(tab.dialog);
  await orlop(`delete deployment stuck-${round}`);
  await rolledOut("web");
}

async function measure({ page }) {
  const session = await page.context().newCDPSession(page);
  await session.send("HeapProfiler.collectGarbage");
  const { usedSize } = await session.send("Runtime.getHeapUsage");
  const { nodes, jsEventListeners } = await session.send("Memory.getDOMCounters");
  await session.detach();
  return { heapKiB: Math.round(usedSize / 1024), nodes, listeners: jsEventListeners };
}

function medianOfQuarter(values, quarter) {
  const part = values.slice(((quarter - 1) * values.length) / 4, (quarter * values.length) / 4);
  return part.sort((a, b) => a - b)[Math.floor(part.length / 2)];
}

async function run() {
  const ui = await startUi();
  const tabs = { navigating: await logIn(ui.firstLine), staying: await logIn(await ui.link()) };
  await tabs.staying.go(WEB);
  const [started, samples] = [Date.now(), []];
  for (let round = 0; Date.now() - started < DURATION || round < 4; round++) {
    await churn(tabs.navigating, round);
    const sample = {};
    for (const [name, tab] of Object.entries(tabs)) {
      // The memory of a tab that gets no updates would be flat too.
      await shows(tab.main, `web:round-${round}`);
      sample[name] = { ...(await measure(tab)), messages: tab.frames.splice(0).length };
    }
    samples.push(sample);
    console.log(`${((Date.now() - started) / 60_000).toFixed(1)} min: ${JSON.stringify(sample)}`);
  }
  const grown = [];
  for (const name of Object.keys(tabs)) {
    for (const [figure, limit] of Object.entries(MAX_GROWTH)) {
      const values = samples.map((sample) => sample[name][figure]);
      const [early, late] = [2, 4].map((quarter) => medianOfQuarter(values, quarter));
      console.log(`${name} tab, ${figure}: ${early} in the second quarter, ${late} in the last`);
      if (!(late - early <= limit)) grown.push(`${figure} of the ${name} tab`);
    }
  }
  assert.deepEqual(grown, []);
}

await scenario(run, DURATION + 10 * TIMEOUT);
