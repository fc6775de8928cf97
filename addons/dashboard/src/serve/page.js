// Shows the latest state every few seconds, except while somebody reads or writes in it.
const interval = 5000;

const isInUse = (live) =>
  (live.contains(document.activeElement) && !document.activeElement.matches("summary")) ||
  !getSelection().isCollapsed ||
  [...live.querySelectorAll("input")].some((field) => (field.type === "checkbox" ? field.checked : field.value !== field.defaultValue)) ||
  [...live.querySelectorAll("option[selected]")].some((option) => !option.selected);

async function refresh() {
  const live = document.querySelector(".live");
  if (!live || isInUse(live) || document.hidden) return;
  const next = await load(location.href, ".live").catch(() => null);
  document.getElementById("stale").hidden = Boolean(next);
  if (next && !isInUse(live)) replace(live, next);
}

async function load(url, selector) {
  const answer = await fetch(url, { signal: AbortSignal.timeout(4 * interval) });
  return new DOMParser().parseFromString(await answer.text(), "text/html").querySelector(selector);
}

// Keeps tables scrolled and sections open.
function replace(live, next) {
  const positions = [...live.querySelectorAll(".scroll")].map((box) => ({ left: box.scrollLeft, top: box.scrollTop }));
  for (const open of live.querySelectorAll("details[id][open]")) next.querySelector(`#${open.id}`)?.setAttribute("open", "");
  live.replaceWith(next);
  showSelection();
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
addEventListener("pageshow", showSelection);

// After a filter is edited, the button would still apply the previous one.
document.addEventListener("input", (event) => {
  const button = document.querySelector("#previewed button");
  if (!button || !event.target.closest(".filter")) return;
  button.disabled = true;
  button.textContent = "Preview again to continue";
});

// A bulk action takes many requests. Going back to its page must not resume it.
const batch = document.getElementById("continue");
if (batch && performance.getEntriesByType("navigation")[0]?.type === "navigate") {
  batch.querySelector("button").hidden = true;
  const timer = setTimeout(() => batch.submit(), 500);
  batch.querySelector("a").addEventListener("click", () => clearTimeout(timer));
  addEventListener("pagehide", () => clearTimeout(timer));
}
