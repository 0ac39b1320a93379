// Keys, output, size and exit code of a shell in a container.
// $ orlop up

import assert from "node:assert/strict";
import { logIn, scenario, shows } from "../browser.js";
import { apply, deployment, eventually, orlop, rolledOut } from "../cluster.js";

await scenario(async () => {
  // The image has no shell, so the container gets the programs of the host.
  const container = {
    env: [{ name: "PATH", value: "/usr/bin" }],
    volumeMounts: [{ name: "usr", mountPath: "/usr", readOnly: true }],
  };
  await apply(deployment("web", { container, pod: { volumes: [{ name: "usr", hostPath: { path: "/usr" } }] } }));
  await rolledOut("web");
  const tab = await logIn();
  const { screen, enter } = await tab.startTerminal("object/Deployment.apps/default/web");
  const inContainer = async (command) => (await orlop(`exec deployment/web -- ${command}`)).stdout.trim();

  await shows(screen, "#");
  await enter("tty >/tmp/tty; echo is-$((6*7))");
  await shows(screen, "is-42");
  await tab.checkAccessibility();
  await tab.checkAccessibility(tab.page.frame({ url: /terminal\.html/ }));

  const device = await inContainer("cat /tmp/tty");
  const columns = async () => Number((await inContainer(`stty -F ${device} size`)).split(" ")[1]);
  const before = await columns();
  await tab.page.setViewportSize({ width: 600, height: 720 });
  await eventually(async () => assert.ok((await columns()) < before));

  await enter("/tool upper");
  await enter("running 哈!");
  await shows(screen, /RUNNING 哈!/);
  await tab.page.keyboard.press("Control+c");
  await shows(screen, /\^C.*#/);

  const focusedTag = () => tab.page.evaluate(() => document.activeElement.tagName);
  assert.equal(await focusedTag(), "IFRAME");
  await tab.page.keyboard.press("Shift+Tab");
  assert.notEqual(await focusedTag(), "IFRAME");

  await enter("exit 7");
  await shows(tab.role("status"), /The terminal has ended.*7/);
});
