//! The page in a browser: Chromium, driven by ChromeDriver. Without them the test says that it is skipped.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};

use crate::checkouts;
use crate::support::Target;

/// Returns whether a form is submitted at first, when repeated and after going back, and then
/// whether refreshing is paused before and after an edit.
const REPEAT_AND_EDIT: &str = "
    const form = document.querySelector('form[method=post]');
    const submit = () => form.dispatchEvent(new Event('submit', { bubbles: true, cancelable: true }));
    const live = document.querySelector('.live');
    const results = [submit(), submit()];
    dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true }));
    results.push(submit(), isInUse(live));
    live.querySelector('[name=wait]').value = 'paid';
    return [...results, isInUse(live)];";

/// A name that the browser resolves to the loopback address.
pub(crate) const TEST_HOST: &str = "dashboard.test";

/// A process that ends with the test.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Starts a program and returns the first line of its output that contains a text.
pub(crate) fn start(command: &mut Command, text: &str) -> Option<(Process, String)> {
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    let mut process = Process(child);
    let lines = BufReader::new(process.0.stdout.take()?).lines();
    let line = lines
        .map_while(Result::ok)
        .find(|line| line.contains(text))?;
    Some((process, line))
}

/// A session of a browser, controlled by the protocol WebDriver: <https://www.w3.org/TR/webdriver2/>.
///
/// We only need a few requests, and `fantoccini` would add thirty crates.
pub(crate) struct Browser {
    client: Client<HttpConnector, Body>,
    url: String,
}

impl Browser {
    async fn start(port: &str) -> Self {
        // Chromium has no sandbox for the superuser, whom containers run tests as.
        let is_root = Command::new("id")
            .arg("-u")
            .output()
            .is_ok_and(|id| id.stdout == b"0\n");
        let hosts = format!("--host-resolver-rules=MAP {TEST_HOST} 127.0.0.1");
        let mut arguments = vec![
            &hosts,
            "--no-proxy-server",
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--window-size=1400,900",
        ];
        arguments.extend(is_root.then_some("--no-sandbox"));
        let mut browser = Self {
            client: Client::builder(TokioExecutor::new()).build_http(),
            url: format!("http://127.0.0.1:{port}/session"),
        };
        let capabilities = json!({
            "goog:chromeOptions": { "args": arguments },
            // Time for an element to appear, in milliseconds.
            "timeouts": { "implicit": 30_000 },
        });
        let session = json!({ "capabilities": { "alwaysMatch": capabilities } });
        let session = browser.post("", &session).await;
        let id = session["sessionId"].as_str().expect("a browser session");
        browser.url = format!("{}/{id}", browser.url);
        browser
    }

    async fn send(&self, method: Method, path: &str, body: Body) -> Value {
        let answer = self.try_send(method, path, body).await;
        answer.unwrap_or_else(|error| panic!("{path}: {error:#}"))
    }

    async fn try_send(&self, method: Method, path: &str, body: Body) -> Result<Value, Value> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header("content-type", "application/json");
        let request = request.body(body).expect("a request");
        let response = self.client.request(request).await;
        let response = response.expect("ChromeDriver answers");
        let is_success = response.status().is_success();
        let body = to_bytes(Body::new(response.into_body()), usize::MAX).await;
        let body = body.expect("a complete answer");
        let mut answer: Value = serde_json::from_slice(&body).expect("JSON");
        if is_success {
            Ok(answer["value"].take())
        } else {
            Err(answer)
        }
    }

    async fn get(&self, path: &str) -> String {
        let value = self.send(Method::GET, path, Body::empty()).await;
        value.as_str().expect("a text").to_owned()
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Value {
        let body = Body::from(body.to_string());
        self.send(Method::POST, path, body).await
    }

    pub(crate) async fn open(&self, address: &str) {
        self.post("/url", &json!({ "url": address })).await;
    }

    /// Returns the cookies that the browser sends to the current page.
    pub(crate) async fn cookies(&self) -> Vec<Value> {
        let cookies = self.send(Method::GET, "/cookie", Body::empty()).await;
        serde_json::from_value(cookies).expect("a list")
    }

    /// Waits for an element and returns its path.
    pub(crate) async fn find(&self, xpath: &str) -> String {
        let locator = json!({ "using": "xpath", "value": xpath });
        let element = self.post("/element", &locator).await;
        let ids = element.as_object().expect("an element");
        let id = ids.values().next().and_then(Value::as_str);
        format!("/element/{}", id.expect("an id"))
    }

    /// Sends a command to an element, and looks for it again if a refresh has just replaced it.
    async fn send_to(&self, xpath: &str, method: Method, command: &str, body: &str) -> Value {
        for _ in 0..10 {
            let path = format!("{}/{command}", self.find(xpath).await);
            match self
                .try_send(method.clone(), &path, body.to_owned().into())
                .await
            {
                Err(error) if error["value"]["error"] == "stale element reference" => {}
                answer => return answer.unwrap_or_else(|error| panic!("{xpath}: {error:#}")),
            }
        }
        panic!("{xpath} was replaced before every {command}");
    }

    pub(crate) async fn click(&self, xpath: &str) {
        self.send_to(xpath, Method::POST, "click", "{}").await;
    }

    pub(crate) async fn text(&self, xpath: &str) -> String {
        let text = self.send_to(xpath, Method::GET, "text", "").await;
        text.as_str().expect("a text").to_owned()
    }

    /// Returns a link's target. This uses a script, because a refresh could replace the element
    /// between two commands.
    pub(crate) async fn link(&self, xpath: &str) -> String {
        self.find(xpath).await;
        let script = "return document.evaluate(arguments[0], document).iterateNext().href";
        let call = json!({ "script": script, "args": [xpath] });
        let target = self.post("/execute/sync", &call).await;
        target.as_str().expect("a URL").to_owned()
    }

    /// Runs the body of an async function, and returns its result.
    pub(crate) async fn eval(&self, body: &str) -> Value {
        let script = format!("return (async () => {{ {body} }})()");
        self.post("/execute/sync", &json!({ "script": script, "args": [] }))
            .await
    }

    /// Presses keys, wherever the focus is.
    pub(crate) async fn press(&self, keys: &str) {
        let strokes = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        let keyboard =
            json!({ "type": "key", "id": "keyboard", "actions": Vec::from_iter(strokes) });
        self.post("/actions", &json!({ "actions": [keyboard] }))
            .await;
    }

    pub(crate) async fn fill(&self, name: &str, text: &str) {
        let field = format!("//input[@name='{name}']");
        let keys = json!({ "text": text }).to_string();
        self.send_to(&field, Method::POST, "value", &keys).await;
    }

    pub(crate) async fn confirm(&self, button: &str) {
        self.click(&format!("//button[starts-with(., '{button}')]"))
            .await;
        self.post("/alert/accept", &json!({})).await;
    }

    pub(crate) async fn status(&self, text: &str) {
        self.find(&format!("//*[@role='status'][contains(., '{text}')]"))
            .await;
    }

    /// Waits for a status on a page that navigates by itself, during which commands can fail.
    pub(crate) async fn final_status(&self, text: &str) {
        let xpath = format!("//*[@role='status'][contains(., '{text}')]");
        let locator = json!({ "using": "xpath", "value": xpath }).to_string();
        let started = std::time::Instant::now();
        while let Err(error) = self
            .try_send(Method::POST, "/element", locator.clone().into())
            .await
        {
            assert!(
                started.elapsed() < 2 * alkstore::MINUTE,
                "{text}: {error:#}"
            );
        }
    }

    pub(crate) async fn close(self) {
        self.send(Method::DELETE, "", Body::empty()).await;
    }
}

pub(crate) async fn launch() -> Option<(Process, Browser)> {
    let mut driver = Command::new("chromedriver");
    let Some((driver, started)) = start(driver.arg("--port=0"), "started successfully") else {
        // Past the capture of the test harness.
        let skipped =
            "SKIPPED: the page was not tested in a browser, since chromedriver is missing";
        writeln!(std::io::stderr(), "{skipped}").ok();
        return None;
    };
    let port: String = started.chars().filter(char::is_ascii_digit).collect();
    Some((driver, Browser::start(&port).await))
}

/// Serves the dashboard, logs the browser in, and returns the address.
async fn serve(target: &Target, browser: &Browser) -> (Process, String) {
    let mut serve = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    serve.args([
        "serve",
        "--allow-changes",
        "--token=secret",
        "--listen",
        "127.0.0.1:0",
        "--url",
        &target.url(),
    ]);
    let (site, address) = start(&mut serve, "http://").expect("the page is served");
    browser.open(&address).await;
    browser.fill("token", "secret").await;
    browser.click("//button[.='Show']").await;
    browser.find("//*[@aria-label='Findings']").await;
    (site, address)
}

#[tokio::test]
async fn three_of_300_checkouts_are_found_and_repaired_by_clicks() -> alkstore::Result<()> {
    let Some((_driver, browser)) = launch().await else {
        return Ok(());
    };
    let target = Target::sqlite();
    let store = checkouts::fill(&target, 300).await?;
    let (_site, address) = serve(&target, &browser).await;
    let mut links = Vec::new();
    for text in ["1 dead job", "payed", "no signal"] {
        links.push(
            browser
                .link(&format!(
                    "//*[@aria-label='Findings']//li[contains(., '{text}')]//a"
                ))
                .await,
        );
    }

    browser.open(&links[0]).await;
    browser
        .find(
            "//li[contains(., 'its value or signal does not decode')][not(contains(., 'payload'))]",
        )
        .await;
    browser
        .click("//li[contains(., 'received')]/a[@class='restart']")
        .await;
    browser.click("//input[@name='discard_signals']").await;
    browser
        .click("//button[text()='Restart the workflow']")
        .await;
    browser.status("Restarted").await;
    checkouts::drain(&store).await?;
    for link in &links {
        browser.open(link).await;
        browser.fill("value", "250").await;
        browser.confirm("Send signal").await;
        browser.status("Sent the signal").await;
    }
    checkouts::assert_repaired(&store).await?;

    browser
        .open(&format!("{address}/queue?name=checkouts&state=suspended"))
        .await;
    let call = json!({ "script": REPEAT_AND_EDIT, "args": [] });
    assert_eq!(
        browser.post("/execute/sync", &call).await,
        json!([true, false, true, false, true])
    );

    // This takes more than one request, and the page continues by itself.
    let spam = store.queue("spam", alkstore::QueueOpts::default())?.typed();
    spam.each(&vec![1; 5001]).send().await?;
    browser
        .open(&format!("{address}/cancel-jobs?queue=spam"))
        .await;
    browser.fill("limit", "5000").await;
    browser.find("//button[@disabled]").await;
    browser.click("//button[text()='Preview']").await;
    browser.confirm("Cancel 5000 jobs").await;
    // Commands can fail while the page navigates by itself, so watch the database instead.
    let finished = async {
        while spam
            .jobs(alkstore::JobState::Pending, None, 2)
            .await?
            .jobs
            .len()
            != 1
        {
            tokio::time::sleep(alkstore::SECOND / 10).await;
        }
        Ok::<_, alkstore::Error>(())
    };
    tokio::time::timeout(2 * alkstore::MINUTE, finished)
        .await
        .expect("the cancel finishes")?;
    browser.close().await;
    Ok(())
}

#[tokio::test]
async fn jobs_are_requeued_signalled_and_cancelled_by_clicks() {
    let Some((_driver, browser)) = launch().await else {
        return;
    };
    let target = Target::sqlite().seed();
    let (site, address) = serve(&target, &browser).await;
    browser
        .find("//*[@aria-label='Findings']//li[contains(., '2 dead jobs')]")
        .await;
    browser.click("//th/a[.='mail']").await;
    browser.click("//a[text()='Dead']").await;
    browser.find("//a[@aria-current][text()='Dead']").await;
    browser.fill("search", "refused").await;
    browser.click("//button[text()='Filter']").await;
    browser
        .find("//p[text()='Found the text in 1 of 2 jobs.']")
        .await;
    browser.click("//tbody/tr/th/a[.='Job 6']").await;
    browser.click("//button[@aria-label='Requeue job 6']").await;
    browser
        .find("//*[@role='status'][text()='Requeued 1 job.']")
        .await;
    browser.click("//*[@role='status']//a").await;
    browser
        .find("//dt[text()='Original id']/following-sibling::dd[1][text()='6']")
        .await;
    for page in ["Streams", "Schedules", "Locks", "Queues"] {
        browser.click(&format!("//nav/a[text()='{page}']")).await;
        browser.find(&format!("//h1[text()='{page}']")).await;
    }

    let shown = format!("{address}/job?id=7&payload=show");
    browser.open(&shown).await;
    let payload = browser.text("//*[@id='payload']").await;
    assert!(payload.contains("<script>"));
    assert_eq!(
        browser.get("/title").await,
        "Job 7 · alkstore",
        "the payload's script has not run"
    );

    let (store, _) = crate::repairs::start_checkouts(&target)
        .await
        .expect("checkouts");
    let open_checkout = async |key: &str| {
        browser
            .open(&format!("{address}/queue?name=checkouts&search={key}"))
            .await;
        browser.click("//table[@class='jobs']//th/a").await;
    };
    open_checkout("ada").await;
    browser
        .click("//button[text()='Delete without clean-up']")
        .await;
    browser.post("/alert/dismiss", &json!({})).await;
    browser.fill("value", "250").await;
    browser.click("//button[text()='Send signal']").await;
    browser.post("/alert/accept", &json!({})).await;
    browser
        .find("//*[@role='status'][text()='Sent the signal.']")
        .await;
    open_checkout("bob").await;
    browser
        .click("//button[text()='Request cancellation']")
        .await;
    browser.post("/alert/accept", &json!({})).await;
    browser
        .find("//*[@role='status'][contains(., 'Requested')]")
        .await;
    let drained = crate::repairs::drain(&store).await.expect("a drain");
    assert_eq!((drained.done, drained.cancelled), (1, 1));

    browser.open(&address).await;
    drop(site);
    browser.find("//*[@id='stale'][not(@hidden)]").await;
    browser.close().await;
}
