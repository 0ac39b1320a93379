// Each action shows its plan and its command, and changes nothing until it is confirmed.
// $ orlop up --runtime hollow --nodes 2

import assert from "node:assert/strict";
import { logIn, scenario, shows } from "../browser.js";
import { TIMEOUT, apply, deployment, get, orlop, rolledOut } from "../cluster.js";

const WEB = "object/Deployment.apps/default/web";
const spec = async (what = "deployment web") => (await get(what)).spec;

/** Returns all that the actions of this test change. */
async function desiredState() {
  const { items } = await get("deployments,nodes,configmaps");
  return items.map(({ metadata, spec, data }) => [metadata.uid, metadata.deletionTimestamp, spec, data]);
}

/** Presses a button, calls `fill`, and checks that the dialog shows the `texts` without a change to the cluster. */
async function preview(tab, button, texts, fill) {
  const before = await desiredState();
  await tab.role("button", button).click();
  await fill?.();
  await shows(tab.dialog, ...texts);
  await tab.checkAccessibility();
  assert.deepEqual(await desiredState(), before, `the preview of ${button} has changed the cluster`);
}

async function scale(tab) {
  const fill = () => tab.role("spinbutton", "Replicas").fill("4");
  for (const [button, replicas] of Object.entries({ Cancel: 2, Scale: 4 })) {
    await preview(tab, "Scale", [/orlop scale .*web.* --replicas 4/, "2 pods started"], fill);
    await tab.closeDialog(button);
    assert.equal((await spec()).replicas, replicas);
  }
  await tab
    .role("row", /web-.*Running/)
    .nth(3)
    .waitFor();
}

async function restartAndRollBack(tab) {
  const { template } = await spec();
  await preview(tab, "Restart", [/orlop rollout restart .*web/, "4 pods stopped"]);
  await tab.closeDialog("Restart");
  assert.notDeepEqual((await spec()).template, template);
  await rolledOut("web");

  await tab.visit(`${WEB}/revisions`, "Revision 2 (current)", "restartedAt");
  await preview(tab, "Roll back to 1", [/orlop rollout undo .*web.* --to-revision 1/, "4 pods started"]);
  await tab.closeDialog("Roll back");
  assert.deepEqual((await spec()).template, template);
  await rolledOut("web");
}

async function edit(tab) {
  const editor = tab.role("textbox", "YAML");
  const fill = async () => editor.fill((await editor.inputValue()).replace("HistoryLimit: 10", "HistoryLimit: 7"));
  const texts = [/orlop edit .*web/, /revisionHistoryLimit.*10.*7/];
  await tab.visit(`${WEB}/yaml`, /revision: .3/);
  await preview(tab, "Edit", texts, fill);
  await orlop("label deployment web changed=concurrently");
  await tab.role("button", "Save").click();
  await shows(tab.dialog, "has changed since this plan was made");
  await tab.role("button", "Plan again").click();
  await shows(tab.dialog, "has changed since you began");
  assert.match(await editor.inputValue(), /HistoryLimit: 7/);
  assert.equal((await spec()).revisionHistoryLimit, 10);
  await tab.closeDialog("Cancel");

  await shows(tab.main, "changed: concurrently");
  await preview(tab, "Edit", texts, fill);
  await tab.closeDialog("Save");
  const edited = await get("deployment web");
  assert.deepEqual([edited.spec.revisionHistoryLimit, edited.metadata.labels.changed], [7, "concurrently"]);
}

async function applyAndDelete(tab) {
  const manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: colors}\ndata: {sky: blue}\n";
  const fill = () => tab.role("textbox", "YAML").fill(manifest);
  await preview(tab, "Apply YAML", ["orlop apply -f", "configmap/colors"], fill);
  await tab.closeDialog("Apply");
  await tab.visit("object/ConfigMap/default/colors", "blue");

  await preview(tab, "Delete", [/orlop delete .*colors/, "copy of the cluster"]);
  await tab.closeDialog("Delete");
  await assert.rejects(get("configmap colors"), /not found/);
  await shows(tab.main, "does not exist");
}

async function cordonAndDrain(tab) {
  await orlop("run bare --image example.com/bare:v1");
  await orlop(`wait pod bare --for condition=Ready --timeout ${TIMEOUT / 1000}s`);
  const node = (await spec("pod bare")).nodeName;
  const pods = async () => (await get(`pods --field-selector spec.nodeName=${node}`)).items;
  await tab.visit(`object/Node/-/${node}`, "bare");
  for (const button of ["Cordon", "Uncordon"]) {
    await preview(tab, button, [`orlop ${button.toLowerCase()} `, "unschedulable"]);
    await tab.closeDialog(button);
    assert.equal((await spec(`node ${node}`)).unschedulable ?? false, button === "Cordon");
  }

  await preview(tab, "Drain", [/orlop drain .* --force/, /pods? stopped/], async () => {
    await shows(tab.dialog, "default/bare");
    assert.ok(await tab.dialog.getByRole("button", { name: "Drain" }).isDisabled());
    await tab.role("checkbox", /without a controller/).check();
  });
  assert.equal((await get("pod bare")).metadata.deletionTimestamp, undefined);
  await tab.closeDialog("Drain");
  assert.deepEqual(await pods(), []);
  assert.ok((await spec(`node ${node}`)).unschedulable);
}

await scenario(async () => {
  await apply(deployment("web", { replicas: 2 }));
  await rolledOut("web");
  const tab = await logIn();
  await tab.visit(WEB, "Conditions");
  for (const step of [scale, restartAndRollBack, edit, applyAndDelete, cordonAndDrain]) await step(tab);
});
