// Time until the page is usable with 5,000 pods, and until it shows a change.
// $ orlop up --runtime hollow --nodes 100

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { openTab, scenario } from "../browser.js";
import { apply, deployment, eventually, get, orlop, service, startUi } from "../cluster.js";

const REPLICAS = 20;
const WORKLOADS = Math.ceil((process.env.ORLOP_TEST_WEB_PODS ?? 5000) / REPLICAS);
const REPETITIONS = 5;
/** Limit for the median of each measurement, in milliseconds. */
const LIMIT = 1000;

const times = {};

/** Records the time from the start of `act` until a text is shown. A locator would look only twice per second. */
async function measure(name, { page }, act, text) {
  const started = performance.now();
  await act();
  await page.waitForFunction((text) => document.querySelector("main")?.textContent.includes(text), text);
  (times[name] ??= []).push(Math.round(performance.now() - started));
}

const allReady = (count) => `${count.toLocaleString("en")} of ${count.toLocaleString("en")} workloads ready`;

await scenario(async () => {
  const names = Array.from({ length: WORKLOADS }, (_, index) => `app-${index}`);
  await apply(...names.flatMap((name) => [deployment(name, { replicas: REPLICAS }), service(name)]));
  await eventually(async () => {
    assert.ok((await get("deployments")).items.every(({ status }) => status.readyReplicas === REPLICAS));
  });

  const tab = await openTab();
  for (let round = 0; round < REPETITIONS; round++) {
    // A new process has not read the cluster yet.
    const ui = await startUi();
    await measure("first load of the overview", tab, () => tab.page.goto(ui.firstLine), allReady(WORKLOADS));
    await measure("reload of the overview", tab, () => tab.page.reload(), allReady(WORKLOADS));
    await measure("opening the applications", tab, () => tab.go("applications"), "app-0");
    await measure("opening the nodes", tab, () => tab.go("nodes"), "What if it fails?");
    await measure("opening the pods", tab, () => tab.go("resources/Pod"), "app-0-");

    const create = (name) => () => apply(deployment(name));
    await tab.go("resources/Pod?filter=added", "Nothing matches");
    await measure("new pod in the list", tab, create("added-a"), "added-a-");
    await tab.go("", allReady(WORKLOADS + 1));
    await measure("new workload on the overview", tab, create("added-b"), `of ${WORKLOADS + 2} workloads`);
    await tab.go("object/Deployment.apps/default/added-a", "Details");
    await measure("new label of an object", tab, () => orlop("label deployment added-a seen=yes"), "seen=yes");

    await tab.page.goto("about:blank");
    ui.child.kill();
    await orlop("delete deployment added-a added-b --cascade=foreground");
    await sleep(1000);
  }

  const median = (values) => values.toSorted((a, b) => a - b)[Math.floor(values.length / 2)];
  console.log(`${WORKLOADS * REPLICAS} pods of ${WORKLOADS} Deployments on 100 nodes`);
  for (const [name, all] of Object.entries(times)) console.log(`${name}: median ${median(all)} ms (${all.join(", ")})`);
  const slow = Object.keys(times).filter((name) => median(times[name]) > LIMIT);
  assert.deepEqual(slow, []);
});
