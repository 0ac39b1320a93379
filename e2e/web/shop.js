// The Compose App `shop`, with a host, a volume, a variable and a scheduled service. Each function can be repeated.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { TIMEOUT, apply, eventually, orlop } from "./cluster.js";

export const HOST = "shop.example.com";
/** Value of the variable API_KEY. */
export const API_KEY = "correct-horse-battery";
/** Last words of the release that fails. The project does not contain them, so they can only come from a log. */
export const LAST_WORDS = "No such file or directory";

const project = (script) => `
name: shop
x-orlop: {rollout: {observation: 1s, progressDeadline: ${TIMEOUT / 1000}s}}
services:
  web:
    image: box:1
    command: [sh, -c, "${script}"]
    restart: always
    stop_grace_period: 1s
    mem_limit: 64m
    environment: {API_KEY: "\${API_KEY:-none}"}
    volumes: ["orders:/data"]
    x-orlop: {host: ${HOST}, port: 8080}
  report:
    image: box:1
    command: [echo, done]
    x-orlop: {schedule: "0 3 29 2 *"}
volumes:
  orders: {x-orlop: {size: 128Mi}}
`;

/** Loads the statically linked busybox of this host as the image box:1. */
async function loadImage() {
  const commands = `
    rm -rf image && mkdir -p image/bin
    cp "$(command -v busybox)" image/bin
    for name in sh cat echo httpd sync; do ln -s busybox image/bin/$name; done`;
  execFileSync("sh", ["-ec", commands]);

  const packImage = fileURLToPath(new URL("../pack-image", import.meta.url));
  execFileSync(packImage, ["box.tar", "image", JSON.stringify({ Env: ["PATH=/bin"] }), "box:1"]);
  await orlop("image load -n shop box.tar");
}

function deploy(script) {
  mkdirSync("shop", { recursive: true });
  writeFileSync("shop/compose.yaml", project(script));
  return orlop("deploy --yes --issuer none", undefined, { cwd: "shop" });
}

export const deployGood = () =>
  deploy("echo listening on 8080; echo shop >/data/index.html; exec httpd -f -p 8080 -h /data");

export const deployBroken = () =>
  assert.rejects(deploy("cat /data/prices.csv || exit 42"), ({ stdout, stderr }) => /\b42\b/.test(stdout + stderr));

/** Runs a script in the service web, as soon as that runs, and returns its output. */
export const shell = (script) =>
  eventually(async () => (await orlop("compose -p shop exec -T web sh", script)).stdout.trim());

/** Waits until the latest release has succeeded. */
export const settled = () => orlop(`rollout status app/shop -n shop --timeout ${TIMEOUT / 1000}s`);

/** Creates the App and turns backups on, unless an earlier run has done so. */
export async function createShop() {
  if ((await orlop("get configmap prepared -n shop --ignore-not-found -o name")).stdout) return;

  await apply({ apiVersion: "v1", kind: "Namespace", metadata: { name: "shop" } });
  await loadImage();
  await deployGood();
  await orlop(`env -p shop set API_KEY=${API_KEY}`);
  await orlop(`backup enable --repository ${resolve("backups")} --recovery-file recovery.txt`);
  await orlop("create configmap prepared -n shop");
}
