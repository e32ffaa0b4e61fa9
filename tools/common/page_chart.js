/* The chart of a page: zoom, rates, the bands of incidents, and the choice of a range. It follows page.js. */
const chart = document.querySelector("#chart .lanes"), axis = JSON.parse(chart.dataset.axis);
const groups = all(".group", chart), rates = JSON.parse(chart.dataset.rates ?? "null");
const LANES_UNFOLDED = 12, BAR_PIXELS = 4, TICK_PIXELS = 100, FLAG_GAP = 20;
const STEPS = [...[1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1].flatMap((unit) => [unit, 2 * unit, 5 * unit]),
  10, 20, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400];
const roundStep = (least) => STEPS.find((step) => step >= least) ?? 86400 * Math.ceil(least / 86400);
const laneName = (thing) => thing.closest(".lane").querySelector("b").textContent;
const view = () => rangeOf(selection.zoom) ?? [axis.begin, axis.end];
const trackBox = () => by("chosen").parentElement.getBoundingClientRect();

const spans = all(".track i").map((node) => {
  const [begin, end] = (node.dataset.s ?? "").split(" ").map((text) => text ? Number(text) : null);
  return { node, begin, end, text: `${laneName(node)} ${node.title}` };
});
const chartSpans = spans.filter(({ node }) => chart.contains(node));

/* `step` says how exact the time must be. */
function timeText(at, step = 0.001) {
  if (!axis.zero) return `${Number(at).toFixed(clamp(Math.ceil(-Math.log10(step)), 0, 6))} s`;
  const text = clock(axis.zero + Math.round(1000 * at));
  return step >= 7200 ? text.slice(5, 16) : text.slice(11, step >= 1 ? 19 : 23);
}

function place(node, begin, end = null) {
  const [from, to] = view(), percent = (at) => clamp(100 * (at - from) / (to - from), 0, 100), slack = (to - from) / 1e5;
  node.hidden = begin > to + slack || (end ?? begin) < from - slack;
  node.style.left = `${percent(begin)}%`;
  if (end !== null) node.style.width = `${percent(end) - percent(begin)}%`;
  return node;
}

function stateAt(at) {
  const then = chartSpans.filter(({ node, begin, end }) => node.matches(".told") && begin <= at && at <= end);
  return [element("h4", `At ${timeText(at)}`), ...then.map(({ text }) => element("div", text.replace(/ \([^(]*\)$/, "")))];
}

const markTime = (at) => place(by("cursor"), at ?? Infinity);

/* --- drawing --- */

function drawTicks() {
  const [from, to] = view(), most = Math.max(trackBox().width / TICK_PIXELS, 2), step = roundStep((to - from) / most);
  const shift = axis.zero % (1000 * step) / 1000, first = Math.ceil((from + shift) / step);
  const times = Array.from({ length: most + 1 }, (_, count) => (first + count) * step - shift);
  chart.querySelector(".ticks")?.replaceChildren(...times.filter((at) => at < to - (to - from) * 0.8 / most)
    .map((at) => place(element("s", timeText(at, step)), at)));
}

/* Writes go up from the base line and deletes down. The scale is a square root, so that a burst does not flatten the rest. */
function drawRate(track, counts, peaks) {
  const [from, to] = view(), width = trackBox().width, sums = new Map();
  const step = rates.step * Math.ceil(roundStep(BAR_PIXELS * (to - from) / width) / rates.step - 1e-9);
  for (const [tick, written, deleted] of counts) {
    const bar = Math.floor(tick * rates.step / step + 1e-9), [up, down] = sums.get(bar) ?? [0, 0], at = rates.begin + bar * step;
    if (from < at + step && at < to) sums.set(bar, [up + written, down + deleted]);
  }
  peaks ??= [0, 1].map((side) => Math.max(0, ...[...sums.values()].map((sum) => sum[side])));
  const base = peaks[1] ? 70 : 100, heights = [-base, 100 - base], scale = 1000 / (to - from);
  all("path", track).forEach((path, side) => path.setAttribute("d", [...sums].filter(([, sum]) => sum[side]).map(([bar, sum]) => {
    const height = heights[side] * Math.max(Math.sqrt(sum[side] / peaks[side]), 0.06), across = step * scale - 1000 / width;
    return `M${(rates.begin + bar * step - from) * scale} ${base}v${height}h${across}V${base}`;
  }).join("")));
  const deletes = [...sums.values()].reduce((total, sum) => total + sum[1], 0);
  const labels = [`peak ${number(Number((peaks[0] / step).toPrecision(3)))}/s`, `${number(deletes)} delete request${deletes === 1 ? "" : "s"}`];
  all("small", track).forEach((label, side) => { label.textContent = peaks[side] ? labels[side] : ""; });
  track.title = `Each bar is the mean of ${number(step)} s, on a square-root scale. Refused and repeated requests count too.`;
  return peaks;
}

function drawBands(group) {
  const overlay = group.querySelector(".overlay"), width = trackBox().width, flags = [];
  const [from, to] = view(), isHere = ({ groups: names }) => names.length ? names.includes(group.dataset.group) : group === groups[0];
  const lines = incidents.filter(isHere).map(({ during, within }) => width * ((during ?? within)?.[0] - from) / (to - from));
  overlay.replaceChildren();
  incidents.forEach(({ item, during, within, label, tone, doubt, groups: names }, rank) => {
    if (!isHere(incidents[rank])) return;
    const look = `${tone} ${doubt || !during ? "doubtful" : ""}`, ends = during ?? within;
    if (!ends) return;
    if (within) overlay.append(place(element("div", [], { className: `bounds ${tone}` }), ...within));
    if (during) overlay.append(place(element("div", [], { className: `band ${look}` }), ...during));
    if (names.length > 1 && names[0] !== group.dataset.group) return;
    const flag = place(element("button", `${rank + 1}${label && " · "}${label}`, { className: `flag ${look}` }), ...ends);
    flag.dataset.item = item;
    flag.style.width = "";
    overlay.append(flag);
    if (flag.hidden) return;
    /* A flag gives way to those of worse incidents: first its label, then all of it. */
    const left = () => Math.min(flag.offsetLeft, width - flag.offsetWidth);
    const collides = () => flags.some(([from, to]) => left() < to && from < left() + flag.offsetWidth);
    /* At the right edge a flag is pushed to the left, where it could be taken for that of an earlier incident. */
    const misleads = () => lines.some((line) => left() - FLAG_GAP <= line && line < flag.offsetLeft - 1 && left() < flag.offsetLeft);
    if (collides() || misleads()) flag.textContent = rank + 1;
    if (collides()) return flag.remove();
    flags.push([left(), left() + flag.offsetWidth]);
    flag.style.left = `${left()}px`;
  });
}

function drawView() {
  const [from, to] = view(), scale = 1000 / (axis.end - axis.begin);
  for (const { node, begin, end } of chartSpans) place(node, begin, end);
  for (const { viewBox } of all(".lane svg svg", chart)) {
    Object.assign(viewBox.baseVal, { x: (from - axis.begin) * scale, width: (to - from) * scale });
  }
  drawTicks();
  const peaks = rates && drawRate(chart.querySelector(".pinned .rate"), Object.values(rates.counts).flat());
  for (const group of groups) {
    if (rates?.counts[group.dataset.group]) drawRate(group.querySelector(".rate"), rates.counts[group.dataset.group], peaks);
    drawBands(group);
  }
}

function fold(group, isFolded) {
  group.classList.toggle("folded", isFolded);
  group.querySelector(".row button").ariaExpanded = !isFolded;
}

const namedGroups = groups.filter((group) => group.dataset.group);
const isCrowded = axis.folds && namedGroups.flatMap((group) => all(".lane", group)).length > LANES_UNFOLDED;
let drawnFor = null;

/* Scrolls the chart, and not the page, to a card's peers. If they do not all fit, the first ones are shown. */
function revealLanes(card) {
  const box = by("chart"), own = namedGroups.filter((group) => card.groups.includes(group.dataset.group));
  const boxes = (own.length ? own : all(".lane.flagged", chart)).map((node) => node.getBoundingClientRect());
  if (!boxes.length) return;
  const top = chart.querySelector(".pinned")?.getBoundingClientRect().bottom ?? box.getBoundingClientRect().top;
  const below = Math.max(...boxes.map((one) => one.bottom)) - box.getBoundingClientRect().bottom;
  box.scrollTop += Math.min(Math.max(Math.ceil(below) + 1, 0), Math.min(...boxes.map((one) => one.top)) - top);
}

function drawChart() {
  const words = searchWords(), range = rangeOf(selection.range), card = selectedCard();
  if (!drawnFor || drawnFor.zoom !== selection.zoom) drawView();
  if (isCrowded && (!drawnFor || drawnFor.group !== selection.group)) {
    for (const group of namedGroups) fold(group, group.dataset.group !== selection.group && all(".lane", group).length > 1);
  }
  const isNewCard = card && drawnFor?.item !== selection.item;
  drawnFor = selection;
  place(by("chosen"), ...range ?? [Infinity]);
  Object.assign(by("zoom"), { disabled: !range && !selection.zoom, textContent: nextZoom() || !selection.zoom ? "Zoom in" : "Zoom out" });
  for (const lane of all(".lane", chart)) lane.classList.toggle("flagged", Boolean(card?.lanes.includes(laneName(lane))));
  if (isNewCard) revealLanes(card);
  const hits = new Set(spans.filter(({ text }) => words.every((word) => text.toLowerCase().includes(word))));
  const [kind, id] = (selection.item ?? "").split("-"), span = kind === "bar" ? spans[Number(id)] : null;
  for (const one of spans) {
    one.node.classList.toggle("off", hits.size > 0 && !hits.has(one));
    one.node.ariaCurrent = one === span || null;
  }
  if (kind === "time") showDetail(stateAt(Number(selection.at)));
  if (span) {
    showDetail([element("h3", laneName(span.node)), element("p", span.node.title), ...selection.at ? stateAt(selection.at) : []]);
  }
}

/* --- input --- */

const nextZoom = () => selection.zoom === selection.range ? "" : selection.range;

function timeAt({ clientX }) {
  const [from, to] = view(), box = trackBox();
  return from + (to - from) * clamp((clientX - box.left) / box.width, 0, 1);
}

function changeRange(shift, factor) {
  const [from, to] = rangeOf(selection.range) ?? view(), half = Math.max((to - from) * factor / 2, 0.001);
  const middle = clamp((from + to) / 2 + shift * (to - from), axis.begin, axis.end);
  select({ range: rangeText([Math.max(middle - half, axis.begin), Math.min(middle + half, axis.end)]), around: "" }, true);
}

chart.onpointerdown = (down) => {
  if (down.button || !down.target.closest(".track, .ticks")) return;
  let ends = null;
  document.onpointermove = (move) => {
    if (!ends && Math.abs(move.clientX - down.clientX) < 4) return;
    chart.setPointerCapture(down.pointerId);  /* so that it is no click on a bar */
    ends = [timeAt(down), timeAt(move)].sort((a, b) => a - b);
    place(by("chosen"), ...ends);
  };
  document.onpointerup = document.onpointercancel = () => {
    document.onpointermove = document.onpointerup = document.onpointercancel = null;
    if (ends) select({ ...selection.around && { group: "", tab: "" }, range: rangeText(ends), around: "", item: "" });
  };
};
document.addEventListener("click", (click) => {
  if (!click.target.closest(".track:not(.log)")) return;
  const bar = spans.findIndex(({ node }) => node === click.target), at = chart.contains(click.target) && timeAt(click).toFixed(6);
  if (bar >= 0 || at) select({ item: bar >= 0 ? `bar-${bar}` : "time", at });
});
document.addEventListener("pointerover", ({ target }) => {
  const { at, time } = target.closest("[data-at], [data-time]")?.dataset ?? {};
  markTime(at ?? time);
});
for (const group of namedGroups) {
  group.querySelector(".row button").onclick = () => fold(group, !group.matches(".folded"));
  const isHit = incidents.some((card) => card.groups.length === 1 && card.groups[0] === group.dataset.group);
  if (isCrowded && !isHit) group.style.order = 1;
}
by("zoom").onclick = shortcuts.z = () => select({ zoom: nextZoom() });
Object.assign(shortcuts, {
  ",": () => changeRange(-0.5, 1), ".": () => changeRange(0.5, 1), "+": () => changeRange(0, 0.5), "-": () => changeRange(0, 2),
});

panes.push(drawChart);
readFragment();
addEventListener("resize", drawView);
