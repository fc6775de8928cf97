//! Stored values, which open in place.
//!
//! A workflow can hold many megabytes, so a page only includes small values, within a budget. The others are links to
//! `/value`, which `page.js` loads when the user opens them. Names have a budget too, because each can take 1.5 KB as
//! HTML.

use alkstore::Job;
use alkstore_diagnosis::children::{self, Excerpt};
use alkstore_diagnosis::jobs;
use alkstore_diagnosis::output::{fact, store_now, truncate};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::json::pretty;
use super::page::{Page, Params, RequestContext, error_page, failed, html_len, job_link, link};
use super::widgets::{self, MAX_TEXT_CHARS};
use super::{Dashboard, timeline};
use crate::Result;

/// About as much as fits on a line.
const MAX_PREVIEW_CHARS: usize = 100;
/// How much HTML a page spends on values. After that, it only shows short previews.
const BUDGET_BYTES: usize = 100_000;
/// How much HTML a page spends on names before it shortens them.
const TEXT_BUDGET_BYTES: usize = 40_000;
const SHORT_PREVIEW_CHARS: usize = 24;
/// The length of the longest HTML escape, `&quot;`.
const MAX_BYTES_PER_CHAR: usize = 6;
/// How much of one value a page shows on request. Indenting and escaping can multiply this.
const MAX_SHOWN_BYTES: usize = 512 << 10;

/// Shows a whole value, or the start of a huge one.
pub(super) fn whole(id: Option<&str>, value: &[u8]) -> Markup {
    whole_by("job ID", id, value)
}

/// Like [`whole`], but names the CLI's command that prints all of it.
pub(super) fn whole_by(command: &str, id: Option<&str>, value: &[u8]) -> Markup {
    let size = |bytes: usize| fact("_bytes", i64::try_from(bytes).unwrap_or(i64::MAX));
    html! {
        @if value.len() > MAX_SHOWN_BYTES { p.notice {
            "This is the first " (size(MAX_SHOWN_BYTES)) " of " (size(value.len())) ". To get all of it, run "
            code { "alkstore " (command) " --json" } " or " code { "alkstore export" } "."
        } }
        pre id=[id] tabindex="0" { (pretty(&value[..value.len().min(MAX_SHOWN_BYTES)])) }
    }
}

/// Renders the values of one job's page.
pub(super) struct Values<'j> {
    job: &'j Job,
    budget: usize,
    text_budget: usize,
}

impl<'j> Values<'j> {
    pub(super) fn new(job: &'j Job) -> Self {
        Self {
            job,
            budget: BUDGET_BYTES,
            text_budget: TEXT_BUDGET_BYTES,
        }
    }

    /// Shows a user's text, such as a name. Once the budget is spent, there are no tooltips, and text whose HTML is
    /// long is cut to a short preview.
    pub(super) fn text(&mut self, text: &str) -> Markup {
        if self.text_budget > 0 {
            let is_cut = text.chars().nth(MAX_TEXT_CHARS).is_some();
            let shown =
                html! { @if is_cut { (widgets::text(text)) } @else { bdi.text { (text) } } };
            self.text_budget = self.text_budget.saturating_sub(html_len(&shown));
            return shown;
        }
        let mut start = truncate(text, MAX_TEXT_CHARS);
        if html_len(&html! { (start) }) > SHORT_PREVIEW_CHARS * MAX_BYTES_PER_CHAR {
            start = truncate(text, SHORT_PREVIEW_CHARS);
        }
        html! { bdi.text { (start) } }
    }

    /// Shows the start of a value. `part` names it for [`read`].
    pub(super) fn show(&mut self, part: &str, value: &Excerpt) -> Markup {
        let shown = self.render(part, value);
        self.budget = self.budget.saturating_sub(html_len(&shown));
        shown
    }

    fn render(&self, part: &str, value: &Excerpt) -> Markup {
        let text = String::from_utf8_lossy(&value.start);
        let preview = truncate(
            &text,
            if self.budget > 0 {
                MAX_PREVIEW_CHARS
            } else {
                SHORT_PREVIEW_CHARS
            },
        );
        if preview == text {
            return html! { @if !text.is_empty() { code.value dir="ltr" { (text) } } };
        }
        let size = fact("_bytes", i64::try_from(value.len).unwrap_or(i64::MAX));
        let summary = html! { code dir="ltr" { (preview) } " " span.note { (size) } };
        let whole = (value.start.len() == value.len)
            .then(|| html! { pre tabindex="0" { (pretty(&value.start)) } });
        match whole.filter(|whole| html_len(whole) <= self.budget.saturating_sub(BUDGET_BYTES / 2))
        {
            Some(whole) => {
                html! { details.value { summary { (summary) } (whole) } }
            }
            None => self.on_request(part, &summary),
        }
    }

    pub(super) fn on_request(&self, part: &str, summary: &Markup) -> Markup {
        let target = link("value", &[("id", &self.job.id.to_string()), ("part", part)]);
        html! { details.value { summary { (summary) } a.load href=(target) { "Show it" } } }
    }
}

#[derive(Deserialize)]
pub(super) struct ValueQuery {
    id: i64,
    part: String,
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Params(query): Params<ValueQuery>,
) -> Response {
    // A list of children is redacted like the rest of the timeline.
    if dashboard.opts.privacy.hides() && !query.part.starts_with("children.") {
        return error_page(
            StatusCode::FORBIDDEN,
            base,
            "Job data is hidden on this dashboard.",
        );
    }
    match read(&dashboard, &query).await {
        Ok(value) => {
            let content = html! {
                div #value { @if let Some(value) = value { (value) } @else { p.empty { "This is no longer stored." } } }
                p { a href=(job_link(query.id)) { "Back to the job" } }
            };
            Page::new(format!("A value of job {}", query.id), base, content).into_response()
        }
        Err(error) => failed(base, &error),
    }
}

async fn read(dashboard: &Dashboard, query: &ValueQuery) -> Result<Option<Markup>> {
    const UNKNOWN: &str = "A job has no such part.";
    let store = &dashboard.store;
    let mut words = query.part.split('.');
    let kind = words.next().unwrap_or_default();
    let numbers: Vec<i64> = words
        .map(str::parse)
        .collect::<Result<_, _>>()
        .map_err(|_| UNKNOWN)?;
    let Some(job) = jobs::find::by_id(store, None, query.id).await? else {
        return Ok(None);
    };
    let step = async |number: i64| {
        Ok::<_, alkstore::Error>(
            store
                .steps(&job)
                .await?
                .into_iter()
                .find(|step| step.number == number),
        )
    };
    let member = async |fan_in: i64, id: i64| {
        let mut members = store.ended_members(fan_in, id.saturating_sub(1), 1).await?;
        Ok::<_, alkstore::Error>(members.pop().filter(|member| member.id == id))
    };
    let value = match (kind, &numbers[..]) {
        ("payload", []) => Some(job.payload),
        ("output", []) => job.output,
        ("headers", []) => Some(serde_json::to_vec(&job.headers)?),
        ("error", []) => job.last_error.map(String::into_bytes),
        ("error", &[index]) => job
            .errors
            .into_iter()
            .nth(index.try_into().map_err(|_| UNKNOWN)?)
            .map(|error| error.message.into_bytes()),
        ("step", &[number]) => step(number)
            .await?
            .map(|step| timeline::stored_value(&step).into_owned()),
        ("signal", &[number]) => (store
            .signals(&job)
            .await?
            .into_iter()
            .find(|signal| signal.number == number))
        .map(|signal| signal.value),
        ("result", &[fan_in, id]) => member(fan_in, id)
            .await?
            .map(|member| children::result_of(&member).to_vec()),
        ("input", &[fan_in, id]) => member(fan_in, id).await?.and_then(|member| member.payload),
        ("children", &[number]) => {
            let Some(step) = step(number).await? else {
                return Ok(None);
            };
            let join = timeline::Children::read(dashboard, &step, store_now(store).await?).await?;
            return Ok(join.map(|join| join.show(&mut Values::new(&job), dashboard.opts.privacy)));
        }
        _ => return Err(UNKNOWN.into()),
    };
    Ok(value.map(|value| whole(None, &value)))
}
