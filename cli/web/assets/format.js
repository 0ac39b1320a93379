// Numbers, times and names as text.

export const number = (value) =>
  value.toLocaleString(
    "en",
    value < 1 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: value < 100 ? 1 : 0 },
  );
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const cores = (value) => (value < 1 ? `${number(value * 1000)}m` : count(value, "core"));
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const isApp = ({ group, kind }) => group === "orlop.dev" && kind === "App";
/** A custom kind is named with its group, since it can have the name of a built-in one. */
export const objectName = ({ group, kind, name }) =>
  isApp({ group, kind })
    ? `app/${name}`
    : `${kind.toLowerCase()}${group?.includes(".") && !group.endsWith(".k8s.io") ? `.${group}` : ""}/${name}`;
export const objectKey = (id) => `${id.namespace}/${id.kind}/${id.name}`;

export function bytes(value) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${number(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  const [unit, length] = Object.entries({ d: 86400, h: 3600, m: 60 }).find(([, it]) => seconds >= 2 * it) ?? ["s", 1];
  return `${Math.max(0, Math.floor(seconds / length))}${unit}`;
}

/** Returns the plural of a kind with its capitals: NetworkPolicies. */
export const pluralKind = ({ kind, plural }) =>
  [...plural].map((letter, index) => (kind[index]?.toLowerCase() === letter ? kind[index] : letter)).join("");

/** Returns a value of unknown type as text; empty if it stands for nothing. A custom resource can have any value. */
export function cellText(value) {
  if ([undefined, null, "<none>", "<unset>"].includes(value)) return "";
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}
