// No message to the browser has a value of a Secret, until the user reveals that one.
// $ orlop up --runtime hollow

import assert from "node:assert/strict";
import { gone, logIn, scenario, shows } from "../browser.js";
import { apply, get } from "../cluster.js";

const SECRET = "object/Secret/default/database";
const VALUES = { password: "correct-horse", token: "battery-staple" };
const secret = (stringData) => ({ apiVersion: "v1", kind: "Secret", metadata: { name: "database" }, stringData });

function checkNotSent(tab, value) {
  for (const text of [value, btoa(value)]) assert.equal(tab.frameWith(text), undefined);
}

await scenario(async () => {
  await apply(secret(VALUES));
  const original = await get("secret database");
  assert.match(original.metadata.annotations["kubectl.kubernetes.io/last-applied-configuration"], /correct-horse/);
  const tab = await logIn();
  await tab.visit("resources/Secret", "database");
  await tab.visit(`${SECRET}/yaml`, "password:", "last-applied-configuration:");
  await tab.visit(SECRET, "password", "token");

  // Plans that would replace or remove the values.
  const editor = tab.role("textbox", "YAML");
  const replace = async (...change) => editor.fill((await editor.inputValue()).replace(...change));
  const plans = {
    "Apply YAML": () => editor.fill(JSON.stringify(secret({ password: "another" }))),
    Edit: () => replace(/password: .*/, `password: ${btoa("another")}`),
    Delete: () => {},
  };
  for (const [button, fill] of Object.entries(plans)) {
    await tab.role("button", button).click();
    await fill();
    await shows(tab.dialog, "Equivalent command");
    await tab.checkAccessibility();
    await tab.closeDialog("Cancel");
  }

  // An error does not quote the object, and an edit keeps the hidden values.
  await tab.role("button", "Edit").click();
  await replace(/^data:/m, "unknown: true\ndata:");
  await tab.role("button", "Plan again").waitFor();
  await replace("unknown: true\ndata:", `data:\n  user: ${btoa("ada")}`);
  await tab.closeDialog("Save");
  const edited = await get("secret database");
  assert.deepEqual(edited.data, { ...original.data, user: btoa("ada") });
  assert.deepEqual(edited.metadata.annotations, original.metadata.annotations);
  await tab.role("button", "Reveal user").waitFor();
  checkNotSent(tab, VALUES.password);

  await tab.role("button", "Reveal password").click();
  await shows(tab.main, VALUES.password);
  assert.ok(tab.frameWith(VALUES.password));
  await tab.checkAccessibility();
  await tab.role("button", "Hide password").click();
  await gone(tab.page.getByText(VALUES.password));
  checkNotSent(tab, VALUES.token);
});
