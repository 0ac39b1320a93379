// Without the API server or `orlop ui`, nothing looks current. Afterwards the page is live again, without a reload.
// $ orlop up --runtime hollow

import assert from "node:assert/strict";
import { gone, logIn, scenario, shows } from "../browser.js";
import { apply, deployment, eventually, orlop, settings, start, startUi } from "../cluster.js";

await scenario(async () => {
  const ui = await startUi();
  const tab = await logIn(ui.firstLine);
  await orlop("create namespace shop");
  await tab.go("?namespace=shop");
  const loadTime = () => tab.page.evaluate(() => performance.timeOrigin);
  const loaded = await loadTime();
  const goodNews = tab.role("heading", /Everything is running/);
  let workloads = 0;

  async function checkLive() {
    await gone(tab.role("alert"));
    workloads++;
    await eventually(() => apply(deployment(`web-${workloads}`, { namespace: "shop" })));
    await shows(tab.main, `${workloads} of ${workloads} workload`);
    await goodNews.waitFor();
    await tab.role("button", "Apply YAML").click({ trial: true });
  }

  async function checkOutage(reason) {
    await shows(tab.role("alert"), "Not up to date since", reason);
    assert.equal(await goodNews.count(), 0);
    assert.equal(await tab.page.getByRole("button", { name: "Apply YAML", disabled: false }).count(), 0);
    await tab.checkAccessibility();
  }

  async function hang(pid, reason) {
    process.kill(pid, "SIGSTOP");
    await checkOutage(reason).finally(() => process.kill(pid, "SIGCONT"));
    await checkLive();
  }

  await checkLive();
  await hang(settings.up.pid, "The API server does not respond");
  await hang(ui.child.pid, "The connection to orlop ui is lost");

  process.kill(settings.up.pid, "SIGKILL");
  await checkOutage(/refused/i);
  await start(settings.up.command);
  await checkLive();
  assert.equal(await loadTime(), loaded);
});
