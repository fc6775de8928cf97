// Shows the latest state every few seconds, except while somebody reads or writes in it.
const interval = 5000;

const isInUse = (live) =>
  (live.contains(document.activeElement) && !document.activeElement.matches("summary")) ||
  !getSelection().isCollapsed ||
  [...live.querySelectorAll("input")].some((field) => field.value !== field.defaultValue) ||
  [...live.querySelectorAll("option[selected]")].some((option) => !option.selected);

async function refresh() {
  const live = document.querySelector(".live");
  if (!live || isInUse(live) || document.hidden) return;
  const next = await load().catch(() => null);
  document.getElementById("stale").hidden = Boolean(next);
  if (next && !isInUse(live)) replace(live, next);
}

async function load() {
  const answer = await fetch(location.href, { signal: AbortSignal.timeout(4 * interval) });
  return new DOMParser().parseFromString(await answer.text(), "text/html").querySelector(".live");
}

// Keeps tables scrolled and findings unfolded.
function replace(live, next) {
  const positions = [...live.querySelectorAll(".scroll")].map((box) => ({ left: box.scrollLeft, top: box.scrollTop }));
  if (live.querySelector("details[open]")) next.querySelector("details")?.setAttribute("open", "");
  live.replaceWith(next);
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

// After a filter is edited, the button would still apply the previous one.
document.addEventListener("input", () => {
  const button = document.querySelector("#previewed button");
  if (!button) return;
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
