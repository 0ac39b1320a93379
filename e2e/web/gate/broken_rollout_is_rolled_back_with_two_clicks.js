// The overview names the cause of a broken rollout, and its fix is two clicks away.
// $ orlop up

import assert from "node:assert/strict";
import { gone, logIn, scenario, shows } from "../browser.js";
import { apply, deployment, get, rolledOut } from "../cluster.js";

const readinessProbe = { tcpSocket: { port: 8080 }, periodSeconds: 1, timeoutSeconds: 30 };
const web = (...args) => deployment("web", { container: { args, readinessProbe } });
const currentArgs = async () => (await get("deployment web")).spec.template.spec.containers[0].args;

await scenario(async () => {
  await apply(web("serve"));
  await rolledOut("web");
  const tab = await logIn();
  await tab.visit("", "1 of 1 workload ready");

  await apply(web("exit", "42"));
  await shows(tab.role("heading"), "your attention");
  const problem = tab.role("article").filter({ hasText: "deployment/web" });
  await shows(problem, /(code|status) 42/);
  await tab.checkAccessibility();

  await problem.getByRole("button", { name: "Roll back to revision 1" }).click();
  await shows(tab.dialog, "orlop rollout undo");
  await tab.checkAccessibility();
  assert.deepEqual(await currentArgs(), ["exit", "42"]);
  await tab.closeDialog("Apply fix");

  assert.deepEqual(await currentArgs(), ["serve"]);
  await gone(problem);
  await shows(tab.role("heading"), "Everything is running");
});
