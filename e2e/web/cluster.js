// Commands of `orlop` as the administrator of the test's cluster, and the objects that several tests create.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

/** Paths and commands from e2e/tests/web.rs. */
export const settings = JSON.parse(process.argv[2]);
/** Milliseconds that are enough for one step on a slow, busy host. */
export const TIMEOUT = 60_000 * (process.env.ORLOP_TIMEOUT_FACTOR ?? 1);

/** Runs a command that must succeed, and returns its `stdout` and `stderr`. Spaces separate its arguments. */
export function orlop(command, input, options) {
  const result = promisify(execFile)(settings.binary, command.split(" "), { maxBuffer: Infinity, ...options });
  result.child.stdin.end(input);
  return result;
}

export const get = async (what) => JSON.parse((await orlop(`get ${what} -o json`)).stdout);
export const apply = (...items) => orlop("apply -f -", JSON.stringify({ apiVersion: "v1", kind: "List", items }));
export const rolledOut = (name) => orlop(`rollout status deployment ${name} --timeout ${TIMEOUT / 1000}s`);

/** Starts a command that runs until the test ends, and waits for its `firstLine`. */
export async function start(command) {
  const child = spawn(settings.binary, command.split(" "), { stdio: ["pipe", "pipe", "inherit"] });
  process.on("exit", () => child.kill());
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]();
  const nextLine = async () => (await lines.next()).value ?? assert.fail(`orlop ${command} has exited`);
  return { child, nextLine, firstLine: await nextLine() };
}

/** Starts `orlop ui`. Its `link()` presses Enter for another link. */
export async function startUi() {
  const ui = await start(settings.commands.local);
  const link = () => {
    ui.child.stdin.write("\n");
    return ui.nextLine();
  };
  return { ...ui, link };
}

/** Returns a one-time link to the team's page for a ServiceAccount. */
export const linkFor = async (account) => (await orlop(`${settings.commands.link} ${account}`)).stdout.trim();

/** Repeats a function until it throws no error. */
export async function eventually(attempt) {
  const deadline = Date.now() + TIMEOUT;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(250);
    }
  }
}

/** Returns a Deployment of e2e/src/test_container.rs. `container` and `pod` have further fields. */
export function deployment(name, { namespace, replicas = 1, container, pod } = {}) {
  const labels = { app: name };
  const containers = [{ name: "main", image: "orlop.dev/e2e-tool:v1", ...container }];
  const template = { metadata: { labels }, spec: { terminationGracePeriodSeconds: 1, containers, ...pod } };
  const spec = { replicas, selector: { matchLabels: labels }, template };
  return { apiVersion: "apps/v1", kind: "Deployment", metadata: { name, namespace }, spec };
}

/** Returns the Service of a Deployment. */
export function service(name, namespace) {
  const spec = { selector: { app: name }, ports: [{ port: 8080 }] };
  return { apiVersion: "v1", kind: "Service", metadata: { name, namespace }, spec };
}
