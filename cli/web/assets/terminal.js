// Script of terminal.html, which exchanges keys and output with the page around it.

import { FitAddon } from "/vendor/xterm-addon-fit.mjs";
import { Terminal } from "/vendor/xterm.mjs";

const HYPERLINK = 8;
const send = (message) => parent.postMessage(message, location.origin);
const element = document.getElementById("terminal");
const terminal = new Terminal({
  fontFamily: "ui-monospace, Menlo, Consolas, monospace",
  fontSize: 13,
  screenReaderMode: true,
});
const fit = new FitAddon();

terminal.loadAddon(fit);
terminal.parser.registerOscHandler(HYPERLINK, () => true);
terminal.open(element);
// Tab belongs to the program, so Shift+Tab is the way out with a keyboard.
terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
terminal.onData((keys) => keys.match(/.{1,5000}/gsu)?.forEach(send));
// For screen readers, xterm.js ignores text that comes without a key, such as that of an emoji picker.
let isKeyDown = false;
for (const type of ["keydown", "keyup", "blur"]) addEventListener(type, () => (isKeyDown = type === "keydown"), true);
addEventListener("input", ({ inputType, data }) => inputType === "insertText" && !isKeyDown && terminal.input(data));
terminal.focus();

new ResizeObserver(() => {
  fit.fit();
  send({ width: terminal.cols, height: terminal.rows });
}).observe(element);

addEventListener("message", ({ source, origin, data }) => {
  if (source !== parent || origin !== location.origin) return;
  terminal.write(Uint8Array.from(atob(data), (character) => character.charCodeAt(0)));
});
