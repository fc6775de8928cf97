//! The dashboard in a browser, behind a real nginx with the reference's configuration.

use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use crate::browser::{Process, TEST_HOST, launch, start};
use crate::support::Target;

const PAGE: &str = include_str!("../../../../docs/reference/cli.md");

/// Starts a dashboard, and returns the reference's `location` block for it.
fn serve(target: &Target, name: &str) -> (Process, String) {
    let mut serve = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    serve.args(["serve", "--allow-changes", "--listen=127.0.0.1:0"]);
    serve.args([
        "--url",
        &target.url(),
        "--token",
        &format!("token of {name}"),
    ]);
    let (process, address) = start(&mut serve, "http://").expect("the dashboard starts");
    let block = PAGE
        .split("```nginx")
        .nth(1)
        .and_then(|rest| rest.split("```").next());
    let block = block
        .expect("the reference's lines")
        .replace("/ops/", &format!("/{name}/"));
    (process, block.replace("http://127.0.0.1:8080", &address))
}

#[tokio::test]
#[ignore = "needs nginx and Chromium; `.ci/variants` runs it"]
async fn two_dashboards_behind_nginx_stay_logged_in() {
    let target = Target::sqlite().seed();
    let ((_one, ops), (_two, billing)) = (serve(&target, "ops"), serve(&target, "billing"));
    let free = TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
    let address = free.expect("a free port");
    let folder = tempfile::tempdir().expect("a folder");
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind};"));
    let configuration = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; {} server {{ listen {address}; {ops} {billing} }} }}",
        temporary.join(" ")
    );
    std::fs::write(folder.path().join("nginx.conf"), configuration).expect("it is written");
    let mut nginx = Command::new("/usr/sbin/nginx");
    nginx
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(folder.path());
    let _nginx = Process(nginx.spawn().expect("nginx is installed"));
    for _ in 0..200 {
        if TcpStream::connect(address).is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    // Unlike for `localhost`, Chromium sends no `Sec-Fetch-Site` to this host, so the check of `Origin` applies.
    let site = format!("http://{TEST_HOST}:{}", address.port());
    let (_driver, browser) = launch().await.expect("ChromeDriver is installed");
    let mut cookies = Vec::new();
    for name in ["ops", "billing"] {
        browser.open(&format!("{site}/{name}")).await;
        browser.fill("token", &format!("token of {name}")).await;
        browser.click("//button[@type='submit']").await;
        browser.find("//a[contains(., 'mail')]").await;
        let [cookie] = &browser.cookies().await[..] else {
            panic!("{name} receives another dashboard's cookie");
        };
        cookies.push(cookie["value"].as_str().expect("a value").to_owned());
    }
    for (name, before, after) in [("ops", "Pause", "Resume"), ("billing", "Resume", "Pause")] {
        let button = |verb| format!("//button[. = '{verb} the queue']");
        browser
            .open(&format!("{site}/{name}/queue?name=mail"))
            .await;
        browser.click(&button(before)).await;
        browser.find(&button(after)).await;

        let token = format!("token of {name}");
        for (bearer, expected) in [(&token, 200), (&cookies[0], 401), (&cookies[1], 401)] {
            let options = format!(
                "{{ credentials: 'omit', headers: {{ authorization: 'Bearer {bearer}' }} }}"
            );
            let fetch = format!("return (await fetch('/{name}/metrics', {options})).status");
            assert_eq!(browser.eval(&fetch).await, expected, "{name}");
        }
    }
    browser.close().await;
}
