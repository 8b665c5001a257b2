//! A minimal HTTP client for a local node's metrics and health endpoints.

use crate::wait::until_costly;
use anyhow::{Context, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Sends a GET request and returns the response body.
///
/// # Errors
/// Fails if the connection fails or the status is not 200.
pub async fn get(port: u16, path: &str) -> anyhow::Result<String> {
    get_at("127.0.0.1", port, path).await
}

pub(crate) async fn get_at(host: &str, port: u16, path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect((host, port)).await?;
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{response}");
    Ok(body.to_owned())
}

/// Returns the value of the series `name`, which includes its labels, or `None` if it cannot be read.
pub async fn metric(port: u16, name: &str) -> Option<f64> {
    get(port, "/metrics")
        .await
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

/// Returns whether the gauge `cluster_problem` has a problem of this kind, or `None` if it has no current value.
pub async fn has_problem(port: u16, kind: &str) -> Option<bool> {
    let prefix = format!("cluster_problem{{kind=\"{kind}\",");
    let page = get(port, "/metrics").await.ok()?;
    let line = page.lines().find(|line| line.starts_with(&prefix))?;
    let value: u8 = line.rsplit(' ').next()?.parse().ok()?;
    Some(value == 1)
}

/// Waits until the gauge `cluster_problem` has a problem of this kind, or with `is_expected` false, until it is 0.
///
/// # Panics
/// Panics if that takes too long.
pub async fn wait_for_problem(port: u16, kind: &str, is_expected: bool) {
    until_costly(&format!("the gauge of {kind}"), || async {
        let found = has_problem(port, kind).await;
        if found == Some(is_expected) { Ok(()) } else { Err(found) }
    })
    .await;
}
