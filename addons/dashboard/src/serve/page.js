// Shows the latest state every few seconds, except while somebody reads or writes in it.
const interval = 5000;

const isEdited = (root) =>
  [...root.querySelectorAll("input")].some((field) => (field.type === "checkbox" ? field.checked !== field.defaultChecked : field.value !== field.defaultValue)) ||
  [...root.querySelectorAll("select")].some((list) => list.selectedIndex !== Math.max(0, [...list.options].findIndex((option) => option.defaultSelected)));

const isInUse = (live) =>
  (live.contains(document.activeElement) && !document.activeElement.matches("summary, [type=checkbox]")) || !getSelection().isCollapsed || isEdited(live);

async function refresh() {
  const live = document.querySelector(".live");
  if (!live || isInUse(live) || document.hidden) return;
  const next = await load(location.href, ".live").catch(() => null);
  document.getElementById("stale").hidden = Boolean(next);
  if (next && !isInUse(live)) replace(live, next);
}

function showIfHeld() {
  const live = document.querySelector(".live");
  document.getElementById("held").hidden = !live || !isInUse(live);
}
for (const kind of ["input", "change", "focusin", "focusout", "selectionchange"]) document.addEventListener(kind, () => setTimeout(showIfHeld));

async function load(url, selector, request) {
  const answer = await fetch(url, { ...request, signal: AbortSignal.timeout(4 * interval) });
  return new DOMParser().parseFromString(await answer.text(), "text/html").querySelector(selector);
}

// Keeps tables scrolled, sections open and a checkbox in focus.
function replace(live, next) {
  const positions = [...live.querySelectorAll(".scroll")].map((box) => ({ left: box.scrollLeft, top: box.scrollTop }));
  for (const open of live.querySelectorAll("details[id][open]")) next.querySelector(`#${open.id}`)?.setAttribute("open", "");
  const focused = live.contains(document.activeElement) && document.activeElement.ariaLabel;
  live.replaceWith(next);
  showSelection();
  [...next.querySelectorAll("[type=checkbox]")].find((box) => box.ariaLabel === focused)?.focus({ preventScroll: true });
  next.querySelectorAll(".scroll").forEach((box, index) => box.scrollTo(positions[index]));
}

const repeat = () => setTimeout(() => refresh().finally(repeat), interval);
repeat();

// A double click must not repeat an action. The back button can restore the page with its variables,
// and a navigation can be stopped, so both lift the block.
let isSubmitting = false;
document.addEventListener("submit", (event) => {
  if (event.target.method !== "post") return;
  if (isSubmitting) event.preventDefault();
  isSubmitting = true;
});
addEventListener("pageshow", (event) => {
  if (event.persisted) isSubmitting = false;
});
window.navigation?.addEventListener("navigateerror", () => (isSubmitting = false));

document.addEventListener("click", (event) => {
  // After a fast response, the second click lands on the next page, perhaps on another job's button.
  if (event.target.form?.method === "post" && event.target.type === "submit" && (isSubmitting || event.detail > 1)) {
    event.preventDefault();
    return;
  }
  const question = event.target.dataset.confirm;
  if (question && !confirm(question)) event.preventDefault();
});

// Large values are only loaded when they are opened. If that fails, the link to them remains.
document.addEventListener("toggle", async (event) => {
  const link = event.target.open && event.target.querySelector(":scope > a.load");
  const value = link && (await load(link.href, "#value").catch(() => null));
  if (value) link.replaceWith(...value.children);
}, true);

function showSelection() {
  const form = document.getElementById("selection");
  if (!form) return;
  const boxes = [...form.querySelectorAll("[name=job]")];
  const count = boxes.filter((box) => box.checked).length;
  Object.assign(form.querySelector("#all"), { hidden: false, checked: count === boxes.length });
  form.querySelector("#selected").textContent = count ? `${count} selected:` : "Tick jobs to change them:";
  form.querySelectorAll("button").forEach((button) => (button.disabled = count === 0));
  form.classList.toggle("active", count > 0);
}
document.addEventListener("change", ({ target }) => {
  if (target.id === "all") target.form.querySelectorAll("[name=job]").forEach((box) => (box.checked = target.checked));
  showSelection();
});

// After a filter is edited, the button would still apply the previous one.
function showIfPreviewed() {
  const [button, filter] = ["#previewed button", ".filter"].map((selector) => document.querySelector(selector));
  if (!button || !filter) return;
  button.dataset.label ??= button.textContent;
  button.disabled = isEdited(filter);
  button.textContent = button.disabled ? "Preview again to continue" : button.dataset.label;
}
document.addEventListener("input", showIfPreviewed);

// The back button can restore fields that no longer belong to the page's content.
addEventListener("pageshow", (event) => {
  if (event.persisted) document.querySelectorAll(".filter, #selection").forEach((form) => form.reset());
  showSelection();
  showIfPreviewed();
});

// A confirmation is only true for the moment, so reloading or going back must not repeat it.
const address = new URL(location);
if (address.searchParams.has("done") || address.pathname.endsWith("/schedules")) {
  if (address.pathname.endsWith("/job")) address.searchParams.set("seen", "");
  for (const name of ["done", "count", "counted", "new", "skipped", "error", "effect", "job", "live", "all_ticks"]) address.searchParams.delete(name);
  history.replaceState(null, "", address);
}

const back = document.getElementById("back");
if (back && history.length > 1) Object.assign(back, { hidden: false, onclick: () => history.back() });

// A large preview takes many requests. The address stays the same, so that reloading counts afresh.
(async () => {
  const form = document.getElementById("count");
  while (form?.isConnected) {
    form.querySelector("button").hidden = true;
    const request = { method: "post", body: new URLSearchParams(new FormData(form)) };
    const next = await load(form.getAttribute("action"), "main", request).catch(() => null);
    if (!next) return (form.querySelector("button").hidden = false);
    const nextForm = next.querySelector("#count");
    if (!nextForm) return document.querySelector("main").replaceWith(next);
    // Replacing the whole form would lose a click on its link.
    form.setAttribute("action", nextForm.getAttribute("action"));
    form.tally.value = nextForm.tally.value;
    document.querySelector("[role=status]").replaceWith(next.querySelector("[role=status]"));
  }
})();

// Reloading the answer to a POST would repeat a part of it, and report only that part.
const reload = document.querySelector("[data-reload]");
if (reload) {
  history.replaceState(null, "", reload.dataset.reload);
  addEventListener("pageshow", (event) => event.persisted && location.reload());
}

// A bulk action takes many requests. Going back to its page must not resume it.
const batch = document.getElementById("continue");
if (batch && performance.getEntriesByType("navigation")[0]?.type === "navigate") {
  batch.querySelector("button").hidden = true;
  const timer = setTimeout(() => batch.submit(), 500);
  batch.querySelector("a").addEventListener("click", () => clearTimeout(timer));
  addEventListener("pagehide", () => clearTimeout(timer));
}
