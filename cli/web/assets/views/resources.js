// Views of all kinds, and of the objects of one kind.

import { Age, Empty, Loaded, ObjectLink } from "/components/basics.js";
import { Filter, List, METADATA_COLUMNS, PodTable, Table } from "/components/lists.js";
import { useNamespace, useStream } from "/connection.js";
import { cellText, pluralKind } from "/format.js";
import { html } from "/html.js";
import { address, listAddress, parseKind, usePaging } from "/route.js";
import { Events } from "/tabs/events.js";

/** Kinds with a list of their own. */
const LISTS = new Map(Object.entries({ Pod: PodTable, Event: Events, "Event.events.k8s.io": Events }));

export function Resources({ path: [name], kinds }) {
  if (!name) return html`<${Kinds} stream=${kinds} />`;
  const { group, kind } = parseKind(name);
  const known = kinds.data?.kinds.find((it) => it.group === group && it.kind === kind);
  const title = known ? pluralKind(known) : kind;
  return html`
    <div class="heading">
      <div>
        <small><a href=${address(["resources"])}>Resources</a>${group && ` / ${group}`}</small>
        <h1>${title}</h1>
      </div>
      <${Filter} label="Filter ${title}" />
    </div>
    <${LISTS.get(name) ?? Objects} group=${group} kind=${kind} title=${title} />
  `;
}

function Kinds({ stream }) {
  const filter = usePaging().filter.toLowerCase();
  const card = ([group, kinds]) => html`
    <li class="check">
      <h2>${group || "core"}</h2>
      <p class="chips">${kinds.map((it) => html`<a href=${listAddress(it)}>${pluralKind(it)}</a>`)}</p>
    </li>
  `;
  const show = ({ kinds }) => {
    const groups = Map.groupBy(
      kinds.filter((it) => `${it.plural}.${it.group}`.includes(filter)),
      (it) => it.group,
    );
    if (groups.size === 0)
      return html`
        <${Empty} title="No kinds">Only kinds that you may list are shown. Try another namespace or filter.<//>
      `;
    return html`<ul class="card rows kinds">${[...groups].map(card)}</ul>`;
  };
  return html`
    <div class="heading"><h1>Resources</h1><${Filter} label="Filter kinds" /></div>
    <${Loaded} stream=${stream} show=${show} />
  `;
}

function Objects({ group, kind, title }) {
  const selected = useNamespace();
  const stream = useStream("table", { group, kind, namespace: selected, ...usePaging() });
  const show = ({ columns, namespaced, items }) => {
    const isShown = (_, index) => !columns[index].isWide && !METADATA_COLUMNS.includes(columns[index].name);
    const hasNamespace = namespaced && !selected;
    const row = ([namespace, name, created, cells]) => html`
      <tr key="${namespace}/${name}">
        <td><${ObjectLink} id=${{ group, kind, namespace, name }}>${name}<//></td>
        ${hasNamespace && html`<td>${namespace}</td>`}
        ${cells.filter(isShown).map((cell) => html`<td>${cellText(cell) || "–"}</td>`)}
        <td><${Age} time=${created} /></td>
      </tr>
    `;
    return html`
      <${Table}
        columns=${["Name", hasNamespace && "Namespace", ...columns.filter(isShown).map((it) => it.name), "Age"]}
      >
        ${items.map(row)}
      <//>
    `;
  };
  const place = selected && stream.data?.namespaced ? `the namespace ${selected}` : "this cluster";
  return html`
    <${List}
      stream=${stream}
      show=${show}
      empty=${html`<${Empty} title="No ${title}">There are none in ${place}.<//>`}
    />
  `;
}
