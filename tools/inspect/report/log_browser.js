/* The log browser. It is a pane of the frame in page.js, whose selection and helpers it uses. */
const list = by("list"), ROW = 24, KEYS_MAX = 50, FILTERS = ["key", "author", "kind", "group"];
const FATES = { yes: "committed", no: "never committed", unknown: "not known to be committed" };

/* --- the data: see log_browser.py --- */

async function unpack() {
  const text = atob(by("packed").textContent.replaceAll("-", "+").replaceAll("_", "/")), bytes = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) bytes[at] = text.charCodeAt(at);
  return new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"))).json();
}

by("matches").textContent = "Loading…";
const [{ limits, partial, names, disks, configs, events }, entries] = await unpack();
const operations = entries.flatMap(([gid, index, term, time, fate, forked, peers, inside]) => {
  const entry = { gid, index, term, time, fate, forked, peers, size: inside.length }, group = names[gid];
  return inside.map(([text, author, session, shard, outcome, keys, values], place) =>
    ({ entry, place, group, text, author, session, shard, outcome, keys, values, kinds: kindsOf(text, values), words: null }));
});

/* Events stand between the entries. An entry without a time follows its term's election, and each log keeps its order. */
const story = events.map(([time, gid, term, event, text]) => ({ event, text, when: time, group: names[gid], kinds: [event],
  entry: { gid, term, time, index: "", fate: "yes" }, outcome: event, author: "", keys: [] }));
const elected = new Map(story.filter((one) => one.event === "election").map((one) => [`${one.group} ${one.entry.term}`, one.when]));
const latest = {};
for (const one of operations) {
  one.when = latest[one.group] = Math.max(latest[one.group] ?? 0, one.entry.time || (elected.get(`${one.group} ${one.entry.term}`) ?? 0));
}
const rank = ({ event }) => !event ? 1 : ["crash", "stop"].includes(event) ? 2 : 0;
const rows = [...story, ...operations].sort((a, b) => a.when - b.when || (a.event && b.event ? 0 : rank(a) - rank(b)));
rows.forEach((one, at) => { one.item = `log-${at}`; });

/* A transaction also counts as a put or a delete if it has one, as those of put_many do. */
function kindsOf(text, values) {
  const kind = text.match(/^\w*/)[0];
  if (kind !== "transact") return [kind];
  const steps = text.replace(/\$'(\\.|[^'\\])*'?|\\'|'[^']*'?/g, "''");
  const deletes = values?.some(([before, after]) => Array.isArray(before) && !Array.isArray(after));
  return [kind, ...["put", "delete"].filter((step) =>
    new RegExp(`([:,] |\\(|; else )${step} `).test(steps) || (deletes && step === "delete"))];
}

/* --- filters --- */

let shown = [], selected = null, words = [], keyFits = null, filteredBy = null;

const keyWords = (one, at) => [one.keys[at], ...(one.values?.[at] ?? []).filter(Array.isArray).map((row) => row[1])]
  .map(withTextOfHex).join("\n");
const wordsOf = (one) => one.words ??= [one.text, one.author, one.session, outcomeOf(one), one.entry.index,
  one.entry.time ? clock(one.entry.time) : "", ...one.keys.map((_, at) => keyWords(one, at))].join("\n").toLowerCase();

function outcomeOf({ entry, outcome }) {
  const text = entry.fate === "yes" ? outcome ?? "not known" : FATES[entry.fate];
  return entry.forked && entry.fate !== "no" ? `fork: ${text || "committed"}` : text;
}

/* The places of an operation's keys that the filters ask for. */
function wantedKeys(one) {
  const places = [...one.keys.keys()];
  if (keyFits) return places.filter((at) => keyFits(one.keys[at]));
  const hits = places.map((at) => words.filter((word) => keyWords(one, at).toLowerCase().includes(word)).length);
  const most = Math.max(1, ...hits);
  return places.filter((at) => hits[at] === most);
}

/* Undoes the shell's quotes of `formatting.quote_bytes`. */
function unquoted(text) {
  if (/^\$'.*'$/.test(text)) return text.slice(2, -1).replace(/\\(.)/g, (_, one) => ({ n: "\n", r: "\r", t: "\t" })[one] ?? one);
  return /^'.*'$/.test(text) ? text.slice(1, -1).replaceAll("'\\''", "'") : text;
}

/* A key that is shown in quotes or in hex may still begin with text. Hex of printable text is not a binary key. */
const utf8 = new TextDecoder();
const decodeHex = (digits) => utf8.decode(Uint8Array.from(digits.match(/../g), (pair) => parseInt(pair, 16)));

/* One control character makes a key or a value appear in hex. A search must still find the text around it. */
function withTextOfHex(shown) {
  const digits = shown.match(/^0x((?:[0-9a-f]{2})+)/)?.[1];
  return digits ? `${shown}\n${decodeHex(digits)}` : shown;
}

function textOfKey(name) {
  if (!/^0x([0-9a-f]{2})+$/.test(name)) return /^(\$'|'0x|''$)/.test(name) ? unquoted(name) : name;
  const text = decodeHex(name.slice(2));
  return /(?! )[\p{C}\p{Z}\ufffd]/u.test(text) ? text : name;
}

function keyFilter(typed) {
  const text = unquoted(typed.replace(/\*$/, ""));
  if (typed.endsWith("*")) return (name) => name.startsWith(text) || textOfKey(name).startsWith(text);
  return operations.some((one) => one.keys.includes(typed)) ? (name) => name === typed : (name) => textOfKey(name) === text;
}

const wallMs = (at) => axis.zero + Math.round(1000 * at);

function filter() {
  const { key, author, kind, group } = selection, range = rangeOf(selection.range)?.map(wallMs);
  words = searchWords();
  keyFits = key ? keyFilter(key) : null;
  const inRange = (one) => !range || (range[0] <= (one.entry.time || one.when) && (one.entry.time || one.when) <= range[1]);
  shown = rows.filter((one) => inRange(one) && (!kind || one.kinds.includes(kind)) && (!group || one.group === group)
    && (one.event || ((!author || one.author === author) && (!keyFits || one.keys.some(keyFits))))
    && words.every((word) => wordsOf(one).includes(word)));
  const found = shown.filter((one) => !one.event), groups = new Set(found.map((one) => one.group));
  by("story").hidden = !(author || key);  // the few rows of one key would be buried under its group's events
  if (author || key) shown = selection.events ? shown.filter((one) => groups.has(one.group)) : found;
  by("matches").textContent = `${number(found.length)} of ${number(operations.length)} operations${partial ? " here" : ""}`;
  by("window").style.cssText = `height: ${ROW * shown.length}px`;
}

/* The row that a new list scrolls to. */
function firstInView() {
  if (selected) return shown.indexOf(selected) - Math.floor(list.clientHeight / ROW / 2);
  const card = selectedCard(), ends = card?.during ?? card?.within;
  const at = ends ? shown.findIndex((one) => one.when >= wallMs(ends[0])) : -1;
  if (at >= 0) return at - 3;
  return shown.findLastIndex((one) => one.keys.length) + 3 - Math.floor(list.clientHeight / ROW);
}

function drawBrowser() {
  for (const id of FILTERS) by(id).value = selection[id] ?? "";
  by("events").checked = Boolean(selection.events);
  const conditions = [...FILTERS, "find", "range"].map((name) => selection[name] ?? "");
  const wanted = JSON.stringify([conditions, selection.events, selection.tab, selection.around]), isNew = wanted !== filteredBy;
  filteredBy = wanted;
  if (isNew) filter();
  const isSearch = !selection.item && conditions.some(Boolean) && list.clientHeight > 0;
  selected = isSearch ? shown.findLast((one) => !one.event) ?? shown.at(-1) : shown.find((one) => one.item === selection.item);
  if (isNew) list.scrollTop = ROW * firstInView();
  const at = shown.indexOf(selected);
  if (selected) list.scrollTop = clamp(list.scrollTop, (at + 1) * ROW - list.clientHeight, at * ROW);
  list.setAttribute("aria-activedescendant", selected ? `op-${at}` : "");
  draw();
  if (selected) showDetail(details(selected));
  else if (isSearch) showDetail(whyEmpty().map((text) => element("p", text)));
}

function whyEmpty() {
  return ["No operation on this page matches.",
    keyFits && !selection.key.endsWith("*") && "The key must match exactly: end it with * for a prefix.",
    (selection.range || selection.group) && "Only the chosen range and group were searched.", partial].filter(Boolean);
}

/* --- the list: only the rows on the screen exist --- */

function lineOf(one) {
  const wanted = one.keys.length > 1 ? wantedKeys(one) : [];
  if (!wanted.length || wanted.length === one.keys.length) {
    return one.keys.length > 3 ? one.text.replace(":", ` on ${one.keys.length} keys:`) : one.text;
  }
  return `transact on ${wanted.slice(0, 5).map((at) => changeOf(one, at)).join(", ")} (of ${one.keys.length} keys)`;
}

function changeOf({ keys, values }, at) {
  const [before, after] = values?.[at] ?? [];
  if (`${before}` === `${after}`) return keys[at];
  if (!Array.isArray(after)) return Array.isArray(before) ? `${keys[at]}: deleted` : keys[at];
  return `${keys[at]} = ${JSON.stringify(after[1].replace(/^(.{64}).+/su, "$1..."))}`;
}

function draw() {
  const first = Math.min(Math.floor(list.scrollTop / ROW), shown.length);
  by("window").style.paddingTop = `${first * ROW}px`;
  by("window").replaceChildren(...shown.slice(first, first + Math.ceil(list.clientHeight / ROW) + 1).map((one, at) => {
    const { time, gid, index } = one.entry, outcome = outcomeOf(one);
    const cells = [time ? clock(time).slice(11) : "-", gid, index, lineOf(one), outcome, one.author];
    const row = element("div", cells.map((text) => element("span", text, { title: text })),
      { id: `op-${first + at}`, className: "op", role: "option", ariaSelected: one === selected, onclick: () => selectItem(one.item) });
    row.dataset.time = (one.when - axis.zero) / 1000;
    row.classList.toggle("incident", one.event === "incident");
    row.children[4].classList.toggle("bad", /^(fork|never|refused|check failed)/.test(outcome));
    row.classList.toggle("event", Boolean(one.event));
    row.classList.toggle("bad", ["crash", "error"].includes(one.event));
    return row;
  }));
}

/* --- the selected operation --- */

function details(one) {
  const { entry } = one, outcome = one.outcome ?? "not known";
  if (one.event) {
    return [element("h3", `Group ${entry.gid}: ${one.event}`), element("pre", one.text),
      facts([["Time (UTC)", clock(entry.time)], ["Term", entry.term || ""]])];
  }
  return [
    element("h3", `Group ${entry.gid}, entry ${entry.index}`),
    element("pre", lineOf(one)),
    facts([
      [entry.fate === "yes" ? "Outcome" : "If committed", outcome],
      ["Entry", `${FATES[entry.fate]}${entry.forked ? ", on one side of a fork" : ""}; term ${entry.term}`],
      ["Operation", entry.size > 1 ? `${one.place + 1} of ${entry.size}` : ""],
      ["Time (UTC)", entry.time ? clock(entry.time) : ""],
      ["Author", one.author], ["Session", one.session], ["Shard", one.shard],
    ]),
    ...valuesOf(one),
    element("h4", "Peers"), facts(holdersOf(entry)),
    element("h4", "Configuration"), facts([...configs ? configurationOf(one) : [], ["Voters", votersOf(entry)]]),
  ];
}

function valuesOf(one) {
  if (!one.keys.length) return [];
  const value = (row) => !Array.isArray(row) ? row : [row[1] ? element("pre", row[1]) : "empty value\n",
    element("small", `version ${row[0]}${row[2] ? `, expires ${clock(row[2])}` : ""}`)];
  const wanted = wantedKeys(one), places = (wanted.length ? wanted : [...one.keys.keys()]).slice(0, KEYS_MAX);
  const parts = places.map((at) => {
    const key = one.keys[at], [before, after] = one.values?.[at] ?? [];
    const exact = key.endsWith("*") ? `'${key.replaceAll("'", "'\\''")}'` : key;
    const onclick = () => { selectOnly({ key: exact, item: one.item }); list.focus(); };
    return facts([["Key", element("button", key, { title: "Show all operations on this key", onclick })],
      ...before ? [["Before", value(before)], ["After", `${before}` === `${after}` ? "unchanged" : value(after)]] : []]);
  });
  if (!one.values) parts.unshift(element("p", "Not known: the state before this entry is not available."));
  if (places.length < one.keys.length) {
    parts.push(element("p", `${places.length} of its ${one.keys.length} keys are shown. Filter by key for another one.`));
  }
  return [element("h4", one.entry.fate === "yes" ? "Values" : "Values, if it were committed"), ...parts];
}

function holdersOf({ peers, index, forked }) {
  const { log } = disks.find((disk) => disk.name === peers[0]), found = new Map([["Stored on", peers]]);
  for (const disk of disks.filter((disk) => disk.log === log && !peers.includes(disk.name))) {
    const state = index <= disk.base ? "Compacted on" : index > disk.last ? "Missing on" : forked ? "Differs on" : "Not found on";
    found.set(state, [...found.get(state) ?? [], disk.name]);
  }
  const label = (name) => disks.find((disk) => disk.name === name).label;
  return [...found].map(([state, names]) => [state, names.map(label).join("\n")]);
}

function votersOf({ peers, index }) {
  const known = disks.filter((disk) => peers.includes(disk.name)).map((disk) => disk.members.findLast(([from]) => from <= index));
  return known.some(Boolean) ? `peers ${known.find(Boolean)[1]}` : "";
}

/* An entry without a time lies between its neighbours. */
function configurationOf(one) {
  const at = operations.indexOf(one), timed = (other) => other.group === one.group && other.entry.time;
  const from = operations.slice(0, at + 1).findLast(timed)?.entry.time ?? 0;
  const to = operations.slice(at).find(timed)?.entry.time ?? Infinity;
  const [first, last] = [from, to].map((time) => configs.findLast((config) => config.from && config.from <= time));
  const next = configs.find((config) => config.num === (first?.num ?? 0) + 1);
  const sure = first === last && (next ? next.from || !next.finished : first && first === configs.at(-1));
  if (!sure) return [["In force", one.entry.time ? "not known: the controllers' disks do not show it" : "not known: the entry has no time"]];
  return [["In force", first ? [`configuration ${first.num}`, ...first.owners].join("\n") : "none yet"],
    ["Changing to", next?.posted && next.posted <= from ? [`configuration ${next.num}`, ...next.owners].join("\n") : ""]];
}

/* --- input --- */

for (const [id, of] of [["author", (one) => one.author], ["kind", (one) => one.kinds], ["group", (one) => one.group]]) {
  const names = [...new Set(rows.flatMap(of))].filter(Boolean).sort(new Intl.Collator("en", { numeric: true }).compare);
  by(id).append(...names.map((name) => new Option(name)));
}
for (const id of FILTERS) by(id).oninput = () => search({ [id]: by(id).value });
by("events").oninput = () => select({ events: by("events").checked ? "yes" : "" });
by("reset").onclick = () => selectOnly({});
list.onscroll = draw;
new ResizeObserver(draw).observe(list);

document.addEventListener("keydown", (event) => {
  const { key, target } = event, page = Math.floor(list.clientHeight / ROW) - 1;
  const step = { ArrowUp: -1, k: -1, ArrowDown: 1, j: 1, PageUp: -page, PageDown: page, Home: -Infinity, End: Infinity }[key];
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (target.type === "search") {
    if (!["Enter", "ArrowDown", "ArrowUp"].includes(key)) return;
    list.focus();
  } else if (step && list.clientHeight && (target === list || (key.length === 1 && !target.matches("select")))) {
    list.focus();
    const from = selected ? shown.indexOf(selected) : Math.floor(list.scrollTop / ROW);
    select({ item: shown[clamp(from + step, 0, shown.length - 1)]?.item }, true);
  } else return;
  event.preventDefault();
});

/* A click on a peer's log selects its nearest entry. */
for (const track of document.querySelectorAll("[data-entries]")) {
  track.onclick = ({ clientX }) => {
    const box = track.getBoundingClientRect(), name = track.previousElementSibling.textContent;
    const index = track.dataset.entries * (clientX - box.left) / box.width;
    const own = operations.filter((one) => one.entry.peers.includes(name));
    if (!own.length) return;
    const { item, group } = own.find((one) => one.entry.index > index) ?? own.at(-1);
    selectOnly({ item, group });
    list.focus({ preventScroll: true });
  };
}

by("omitted").append(...limits.map((text) => element("li", text)));
if (partial) by("limits").firstChild.textContent = partial;
panes.push(drawBrowser);
drawBrowser();
by("browser").ariaBusy = false;
by("browser").dispatchEvent(new Event("ready"));
