//! The dashboard's credentials, its behavior behind a proxy, and its audit log.

use alkstore_cli::serve::{PageOpts, router};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::response::Response;

use crate::logs::Logs;
use crate::site::{post, send, values};
use crate::support::Target;

type Headers<'a> = &'a [(&'a str, &'a str)];

async fn get(site: &Router, headers: Headers<'_>) -> Response {
    let request = (headers.iter()).fold(Request::get("/"), |request, (name, value)| {
        request.header(*name, value.as_bytes())
    });
    send(site, request.body(Body::empty()).expect("a request")).await
}

async fn admits(site: &Router, headers: Headers<'_>) -> bool {
    get(site, headers).await.status() == StatusCode::OK
}

async fn log_in(site: &Router, token: &str, headers: Headers<'_>) -> Response {
    let form = String::from_iter(form_urlencoded::byte_serialize(token.as_bytes()));
    let request =
        Request::post("/login").header("content-type", "application/x-www-form-urlencoded");
    let request = (headers.iter()).fold(request, |request, (name, value)| {
        request.header(*name, *value)
    });
    let request = request.body(Body::from(format!("token={form}")));
    send(site, request.expect("a request")).await
}

/// Logs in, and returns the cookie's `name=value` and its attributes.
async fn cookie(site: &Router, token: &str, headers: Headers<'_>) -> (String, String) {
    let response = log_in(site, token, headers).await;
    let cookie = response.headers()["set-cookie"].to_str().expect("ASCII");
    let (pair, attributes) = cookie.split_once("; ").expect("attributes");
    (pair.to_owned(), attributes.to_owned())
}

async fn text(response: Response) -> String {
    let body = to_bytes(response.into_body(), usize::MAX).await;
    String::from_utf8_lossy(&body.expect("a body")).into_owned()
}

#[tokio::test]
async fn a_router_without_a_token_or_a_login_of_its_own_refuses_everything() {
    let target = Target::sqlite().seed();
    let site = router(target.open().await, PageOpts::default().allow_changes(true));
    for path in ["/", "/job?id=1", "/metrics", "/login"] {
        let (status, text) = crate::site::get(&site, path).await;
        assert_eq!(status, StatusCode::FORBIDDEN, "{path}");
        assert!(text.contains("`PageOpts::token`") && text.contains("behind_own_login"));
    }
    let status = post(&site, "/pause", &[], "queue=mail").await;
    assert_eq!(status, StatusCode::FORBIDDEN);

    let own = PageOpts::default().behind_own_login();
    assert!(admits(&router(target.open().await, own.clone()), &[]).await);
    assert!(!admits(&router(target.open().await, own.token("secret")), &[]).await);
}

#[rstest::rstest]
#[case::empty("")]
#[case::blank(" \n")]
#[case::byte_order_mark("\u{feff}\r\n")]
fn serve_needs_a_token_outside_a_terminal(#[case] token: &str) {
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::process::{Command, Stdio};

    let target = Target::sqlite().seed();
    let mut serve = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    serve.args(["serve", "--listen=127.0.0.1:0", "--url", &target.url()]);
    serve.env("ALKSTORE_TOKEN", token);
    let serve = serve.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut serve = crate::browser::Process(serve.expect("it starts"));
    let mut output = BufReader::new(serve.0.stdout.take().expect("a pipe")).lines();
    assert!(output.next().is_none(), "it printed an address");
    let (mut pipe, mut error) = (serve.0.stderr.take().expect("a pipe"), String::new());
    pipe.read_to_string(&mut error).expect("UTF-8");
    assert!(error.contains("ALKSTORE_TOKEN"), "{error}");
    assert_eq!(serve.0.wait().expect("it ends").code(), Some(1));
}

/// util-linux's `script` provides the terminal. The dashboard ends when that is closed.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn serve_in_a_terminal_prints_a_link_that_logs_in_once() {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    let target = Target::sqlite().seed();
    let mut script = Command::new("script");
    script.args([
        "-qfc",
        r#"exec "$CLI" serve --listen=127.0.0.1:0"#,
        "/dev/null",
    ]);
    script
        .env("CLI", env!("CARGO_BIN_EXE_alkstore"))
        .env("SHELL", "/bin/sh");
    script
        .env("ALKSTORE_URL", target.url())
        .env_remove("ALKSTORE_TOKEN");
    let script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut script = crate::browser::Process(script.expect("`script` is installed"));
    let mut lines = BufReader::new(script.0.stdout.take().expect("a pipe")).lines();
    let link = lines.next().expect("a line").expect("UTF-8");
    let (address, code) = link.trim().split_once("/login?code=").expect(&link);

    let client = hyper_util::client::legacy::Client::builder(hyper_util::rt::TokioExecutor::new());
    let client = client.build_http();
    let get = async |path: &str, cookie: &str| {
        let request = Request::get(format!("{address}{path}")).header("cookie", cookie);
        let request = request.body(Body::empty()).expect("a request");
        client.request(request).await.expect("an answer")
    };
    for path in ["/metrics", "/login?code=", "/login?code=wrong"] {
        assert_eq!(get(path, "").await.status(), StatusCode::UNAUTHORIZED);
    }
    let link = format!("/login?code={code}");
    // A link checker sends this before the user clicks.
    let check = Request::head(format!("{address}{link}")).body(Body::empty());
    let check = client.request(check.expect("a request")).await;
    assert!(
        !check
            .expect("an answer")
            .headers()
            .contains_key("set-cookie")
    );
    let first = get(&link, "").await;
    assert_eq!(first.status(), StatusCode::SEE_OTHER);
    let header = |name| first.headers()[name].to_str().expect("ASCII");
    assert!(!header("location").contains(code) && !header("set-cookie").contains(code));
    let cookie = header("set-cookie").split(';').next().expect("a pair");
    assert_eq!(get("/", cookie).await.status(), StatusCode::OK);

    assert_eq!(get(&link, "").await.status(), StatusCode::UNAUTHORIZED);
    assert_eq!(get(&link, cookie).await.status(), StatusCode::SEE_OTHER);
}

#[tokio::test]
async fn a_login_through_a_proxy_that_rewrites_the_host_says_so() {
    let target = Target::sqlite().seed();
    let site = router(target.open().await, PageOpts::default().token("secret"));
    let headers = [("host", "127.0.0.1:8080"), ("origin", "http://ops.example")];
    let refusal = log_in(&site, "secret", &headers).await;
    assert_eq!(refusal.status(), StatusCode::FORBIDDEN);
    assert!(text(refusal).await.contains("Host"));
}

#[tokio::test]
async fn either_credential_suffices() {
    let target = Target::sqlite().seed();
    let site = router(target.open().await, PageOpts::default().token("secret"));
    let (pair, _) = cookie(&site, "secret", &[]).await;
    let proxys_own = ("authorization", "Bearer of-the-proxy");
    assert!(admits(&site, &[proxys_own, ("cookie", &pair)]).await);
    assert!(!admits(&site, &[proxys_own]).await);
    let stale = ("cookie", "alkstore_0123456789abcdef=stale");
    assert!(admits(&site, &[stale, ("authorization", "Bearer secret")]).await);
    assert!(admits(&site, &[stale, ("cookie", "a=é"), ("cookie", &pair)]).await);
    assert!(admits(&site, &[("cookie", &format!("a=é;{pair}"))]).await);
    // Browsers send a cookie to every port of the host, so it must never be the token itself.
    assert!(!admits(&site, &[("cookie", "alkstore_token=secret")]).await);
}

#[tokio::test]
async fn the_cookie_is_not_the_token_and_belongs_to_one_dashboard() {
    let target = Target::sqlite().seed();
    let store = target.open().await;
    let tokens = ["secret", "a; b=\"é\"\n"];
    let sites = tokens.map(|token| router(store.clone(), PageOpts::default().token(token)));
    let mut names = Vec::new();
    for (own, other) in [(0, 1), (1, 0)] {
        let (pair, attributes) = cookie(&sites[own], tokens[own], &[]).await;
        assert_eq!(attributes, "HttpOnly; SameSite=Lax");
        assert!(!pair.contains(tokens[own]), "{pair}");
        assert!(admits(&sites[own], &[("cookie", &pair)]).await);
        assert!(!admits(&sites[other], &[("cookie", &pair)]).await);
        let (name, value) = pair.split_once('=').expect("a value");
        assert!(
            !admits(
                &sites[own],
                &[("authorization", &format!("Bearer {value}"))]
            )
            .await
        );
        assert!(!admits(&sites[own], &[("cookie", &format!("{name}=0"))]).await);
        let as_token = log_in(&sites[own], value, &[]).await;
        assert_eq!(as_token.status(), StatusCode::UNAUTHORIZED);
        names.push(name.to_owned());
    }
    assert_ne!(names[0], names[1]);
}

#[tokio::test]
async fn whitespace_around_a_token_and_the_case_of_bearer_are_ignored() {
    let target = Target::sqlite().seed();
    let store = target.open().await;
    for configured in ["secret", "secret\n", "\u{feff}secret\r\n", " secret"] {
        let site = router(store.clone(), PageOpts::default().token(configured));
        for given in ["secret", "\tsecret\n", "secret\u{a0}"] {
            let (pair, _) = cookie(&site, given, &[]).await;
            assert!(admits(&site, &[("cookie", &pair)]).await);
        }
        for header in ["bearer secret", "BEARER  secret "] {
            assert!(admits(&site, &[("authorization", header)]).await);
        }
        for header in ["Bearersecret", "Digest secret", "bearer SECRET"] {
            assert!(!admits(&site, &[("authorization", header)]).await);
        }
    }
    let blank = router(store, PageOpts::default().token(" \n"));
    for given in ["", " \n"] {
        let login = log_in(&blank, given, &[]).await;
        assert_eq!(login.status(), StatusCode::UNAUTHORIZED);
    }
    assert!(!admits(&blank, &[("authorization", "Bearer ")]).await);
}

#[tokio::test]
async fn a_login_returns_to_the_requested_page_but_never_leaves_the_dashboard() {
    let target = Target::sqlite().seed();
    let plain = router(target.open().await, PageOpts::default().token("secret"));
    let nested = Router::new().nest_service("/ops", plain.clone());
    for (site, prefix) in [(&plain, ""), (&nested, "/ops")] {
        let open = async |page: &str| {
            let request = Request::get(format!("{prefix}/{page}")).body(Body::empty());
            send(site, request.expect("a request")).await
        };
        let submit = async |next: &str| {
            let next = String::from_iter(form_urlencoded::byte_serialize(next.as_bytes()));
            let request = Request::post(format!("{prefix}/login"))
                .header("content-type", "application/x-www-form-urlencoded")
                .body(Body::from(format!("token=secret&next={next}")));
            send(site, request.expect("a request")).await.headers()["location"].clone()
        };
        let redirect = open("queue?name=a%26b&state=dead").await;
        let login = redirect.headers()["location"].to_str().expect("a URL");
        let form = text(open(login.trim_start_matches("./")).await).await;
        let next = values(&form, "name=\"next\" value=\"").concat();
        assert_eq!(submit(&next).await, "./queue?name=a%26b&state=dead");
        for next in [
            "",
            "login",
            "/other",
            "//other.example",
            "https://other.example",
            "..",
            "%2e%2e/other",
            "queue/../../other",
            "..\\other",
            "queue?name=a\r\nb",
        ] {
            assert_eq!(submit(next).await, "./all-queues", "{next}");
        }
    }
}

#[tokio::test]
async fn the_cookie_is_secure_after_a_login_over_https() {
    let target = Target::sqlite().seed();
    let site = router(target.open().await, PageOpts::default().token("secret"));
    for (header, is_secure) in [
        (("origin", "https://ops"), true),
        (("x-forwarded-proto", "HTTPS, http"), true),
        (("origin", "http://ops"), false),
        (("x-forwarded-proto", "http"), false),
    ] {
        let (_, attributes) = cookie(&site, "secret", &[("host", "ops"), header]).await;
        assert_eq!(attributes.contains("Secure"), is_secure, "{header:?}");
    }
}

#[tokio::test]
async fn changes_and_wrong_tokens_are_logged_without_job_data() {
    let target = Target::sqlite().seed();
    let opts = PageOpts::default().allow_changes(true).token("secret");
    let site = router(target.open().await, opts);
    let logs = Logs::matching(|metadata| metadata.target() == "alkstore_dashboard::audit");
    let bearer = [("authorization", "Bearer secret")];
    for (path, form, expected) in [
        (
            "/pause",
            "queue=mail",
            r#"path="/pause" fields="queue=mail" status=303"#,
        ),
        (
            "/cancel",
            "queue=mail&id=1",
            r#"fields="queue=mail&id=1" status=303 count=1"#,
        ),
        (
            "/purge",
            "queue=mail&error=private",
            r#"fields="queue=mail&hidden=1" status=303 count=0"#,
        ),
        (
            "/signal",
            "queue=mail&id=2&name=paid&value=%22private%22",
            "id=2&name=paid&hidden=1",
        ),
        (
            "/schedules?name=digest",
            "change=pause",
            "name=digest&change=pause",
        ),
        ("/schedules?name=digest", "change=run", "status=303 count=1"),
        (
            "/repair?queue=mail&action=requeue",
            "",
            "status=200 count=2",
        ),
        ("/pause", "queue=a%0AWARN", "a%0AWARN"),
        ("/signal", r#"{"value":"private=="}"#, "status=422"),
        ("/signal", r#"{"url":"/a?b=1&name=private"}"#, "status=422"),
        ("/signal", &"private".repeat(1 << 20), "status=413"),
    ] {
        logs.clear();
        post(&site, path, &bearer, form).await;
        let lines = logs.lines(tracing::Level::INFO, "");
        assert!(lines.len() == 1 && lines[0].contains(expected), "{lines:?}");
        assert_eq!(logs.count("private"), 0);
    }
    logs.clear();
    assert!(admits(&site, &bearer).await && !admits(&site, &[]).await);
    log_in(&site, "secret", &[]).await;
    post(&site, "/pause", &[], "queue=mail").await;
    assert_eq!((logs.count("wrong"), logs.count("not logged in")), (0, 1));
    log_in(&site, "private", &[]).await;
    admits(&site, &[("authorization", "Bearer private")]).await;
    assert_eq!(logs.lines(tracing::Level::WARN, "wrong token").len(), 2);
    assert_eq!(logs.count("private") + logs.count("secret"), 0);
}

#[tokio::test]
async fn the_log_says_which_mounted_dashboard_was_used() {
    let target = Target::sqlite().seed();
    let (store, opts) = (target.open().await, PageOpts::default().token("secret"));
    let site = Router::new()
        .nest_service("/queues", router(store.clone(), opts.clone()))
        .nest_service("/ops", router(store, opts.allow_changes(true)));
    let logs = Logs::matching(|metadata| metadata.target() == "alkstore_dashboard::audit");
    for (path, form, expected) in [
        ("/ops/login", "token=secret", "dashboard login"),
        ("/queues/login", "token=other", "wrong token"),
        ("/ops/pause", "queue=mail", "status=303"),
        ("/queues/pause", "queue=mail", "read-only"),
    ] {
        logs.clear();
        post(&site, path, &[("authorization", "Bearer secret")], form).await;
        assert_eq!((logs.count(path), logs.count(expected)), (1, 1), "{path}");
    }
}

#[tokio::test]
async fn serve_prints_the_audit_log() {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    let target = Target::sqlite().seed();
    let mut serve = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    serve.args([
        "serve",
        "--allow-changes",
        "--listen=127.0.0.1:0",
        "--token=secret",
        "--url",
        &target.url(),
    ]);
    let serve = serve.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut serve = serve.expect("it starts");
    let mut address = BufReader::new(serve.stdout.take().expect("a pipe")).lines();
    let address = address.next().expect("a line").expect("UTF-8");
    let client = hyper_util::client::legacy::Client::builder(hyper_util::rt::TokioExecutor::new());
    let request = Request::post(format!("{address}/pause"))
        .header("authorization", "Bearer secret")
        .header("content-type", "application/x-www-form-urlencoded")
        .body(Body::from("queue=mail"));
    let response = client
        .build_http()
        .request(request.expect("a request"))
        .await;
    serve.kill().expect("it ends");
    let log = String::from_utf8(serve.wait_with_output().expect("its output").stderr);
    assert_eq!(response.expect("an answer").status(), StatusCode::SEE_OTHER);
    let log = log.expect("UTF-8");
    assert!(log.starts_with("20") && log.contains("queue=mail"), "{log}");
}

#[cfg(unix)]
#[tokio::test]
async fn a_stalled_client_does_not_keep_serve_running() {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    let target = Target::sqlite().seed();
    let mut serve = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    serve.args(["serve", "--allow-changes", "--listen=127.0.0.1:0", "--url"]);
    serve.env("ALKSTORE_TOKEN", "secret");
    let serve = serve.arg(target.url()).stdout(Stdio::piped()).spawn();
    let mut serve = serve.expect("it starts");
    let mut address = BufReader::new(serve.stdout.take().expect("a pipe")).lines();
    let address = address.next().expect("a line").expect("UTF-8");
    let host = address.trim_start_matches("http://");
    let mut client = std::net::TcpStream::connect(host).expect("it connects");
    let head = format!(
        "POST /pause HTTP/1.1\r\nhost: {host}\r\nexpect: 100-continue\r\ncontent-length: 10\r\n\
         authorization: Bearer secret\r\ncontent-type: application/x-www-form-urlencoded\r\n\r\n"
    );
    client.write_all(head.as_bytes()).expect("sent");
    // The server now waits for a body that never comes.
    let answer = BufReader::new(&client).lines().next().expect("a line");
    assert!(answer.expect("UTF-8").contains("100 Continue"));

    let interrupt = format!("kill -INT {}", serve.id());
    let sent = Command::new("sh").args(["-c", &interrupt]).status();
    assert!(sent.expect("it runs").success());
    for _ in 0..300 {
        if let Some(status) = serve.try_wait().expect("a status") {
            return assert!(status.success(), "{status}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    serve.kill().expect("it ends");
    panic!("the process keeps running");
}
