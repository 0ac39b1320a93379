// The logs of a Deployment continue after a restart of its container and after a rollout, and can be searched.
// $ orlop up

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { gone, logIn, scenario, shows } from "../browser.js";
import { apply, deployment, get, orlop, rolledOut } from "../cluster.js";

await scenario(async () => {
  // Each container prints a file of the test, and is restarted when /tmp/alive is missing.
  mkdirSync("shared");
  writeFileSync("shared/line", "first container\n");
  const container = {
    args: "cat /shared/line , write /tmp/alive yes , await-sigterm , echo last words".split(" "),
    volumeMounts: [{ name: "shared", mountPath: "/shared" }],
    livenessProbe: { exec: { command: ["/tool", "has", "/tmp/alive"] }, periodSeconds: 1, timeoutSeconds: 30 },
  };
  const pod = {
    terminationGracePeriodSeconds: 30,
    volumes: [{ name: "shared", hostPath: { path: resolve("shared") } }],
  };
  await apply(deployment("web", { container, pod }));
  await rolledOut("web");
  const tab = await logIn();
  await tab.visit("object/Deployment.apps/default/web/logs", "Following", "first container");
  const log = tab.role("log");

  writeFileSync("shared/line", "restarted container\n");
  await orlop("exec deployment/web -- /tool remove /tmp/alive");
  await shows(log, /first container.*last words.*restarted container/);
  assert.ok((await get("pods")).items[0].status.containerStatuses[0].restartCount > 0);

  // A search is neither case-sensitive nor a regular expression, and also applies to later lines.
  const search = tab.role("searchbox", "Search the logs");
  await search.fill("(POD");
  await gone(log.getByText("first container"));
  writeFileSync("shared/line", "replacement (pod 2)\n");
  await orlop("rollout restart deployment web");
  await shows(log.getByRole("mark"), /^\(pod$/);
  await tab.checkAccessibility();

  await search.clear();
  await shows(log, /first container.*restarted container.*replacement/);
  assert.equal(await log.getByText("first container").count(), 1);
});
