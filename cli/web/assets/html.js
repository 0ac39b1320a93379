// Templates and shared state. A value in a template is always text, never markup.

import { h } from "preact";
import htm from "/vendor/htm.mjs";
import { useLayoutEffect, useState } from "/vendor/preact-hooks.mjs";

export { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from "/vendor/preact-hooks.mjs";

/** Control characters, and those that reorder the text around them. */
const INVISIBLE = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;
export const visible = (child) => (typeof child === "string" ? child.replace(INVISIBLE, "\ufffd") : child);

/** Start of the address of a view, or of an App. */
const LINK = /^(#\/|https?:\/\/[a-z0-9.-]+(\/|$))/;

export const html = htm.bind((type, props, ...children) => {
  // Preact would keep a javascript: URL (CVE-2022-31035).
  if (props?.href && !LINK.test(props.href)) throw new Error("links must lead to a view or to a website");
  return h(type, props, ...children.map(visible));
});

/** Returns a value that several components share. A component that calls `use()` is drawn again after `set()`. */
export function store(value) {
  const listeners = new Set();
  return {
    get: () => value,
    set(next) {
      value = next;
      for (const listener of listeners) listener(next);
    },
    use() {
      const [, listener] = useState(value);
      useLayoutEffect(() => {
        listeners.add(listener);
        return () => listeners.delete(listener);
      }, []);
      return value;
    },
  };
}
