//! Fetching signing keys from identity providers that rotate their keys, fail, or are misconfigured.

use std::time::Instant;

use bristlecone_cluster_tests::jwt::{AUDIENCE, SigningKey, claims, key_set};
use bristlecone_tier::tier;
use futures::future::join_all;
use jsonwebtoken::Algorithm;
use tonic::Code;

use super::provider::Provider;
use super::{Client, Server, write};

const UNAVAILABLE: &str = "cannot be fetched now";

#[tier(long, idle)]
async fn keys_follow_the_provider_and_survive_its_outages() {
    let mut server = Server::new("jwks");
    let (secure, plain, public) = tokio::join!(
        Provider::start("https"),
        Provider::start("http"),
        Provider::start("https")
    );
    write(server.path("ca.crt"), &secure.certificate);
    let system_roots = server.path("system.crt");
    write(&system_roots, &public.certificate);
    server
        .cluster
        .node(1)
        .environment
        .push(("SSL_CERT_FILE".into(), system_roots.into()));
    let key = SigningKey::generate("a", Algorithm::ES256);
    plain.serve("/keys", &key_set(&[&key]));
    public.serve("/keys", &key_set(&[&key]));

    // Some providers' issuers end with a slash.
    let rotating = format!("{}/tenant/", secure.url);
    let mut config = [
        entry(&rotating, "ca-file = 'ca.crt'"),
        entry(
            "periodic",
            &format!(
                "jwks-uris = ['{0}/down', '{0}/periodic']\nrefresh-interval = '1s'",
                plain.url
            ),
        ),
        entry("public", &format!("jwks-uris = ['{}/keys']", public.url)),
    ]
    .concat();
    let broken = broken_issuers(&secure, &plain);
    config.extend(broken.iter().map(|(issuer, _)| entry(issuer, "ca-file = 'ca.crt'")));
    config += &entry(
        "untrusted",
        &format!("jwks-uris = ['{}/keys']\nca-file = 'ca.crt'", public.url),
    );
    let path = server.path("auth.toml");
    write(&path, &config);
    let client = server.start(&["--auth-config", &path]);

    client.accepts(&key.sign(&claims("public", "me", &[]))).await;
    let rejected = |issuer: &str| {
        let client = client.clone();
        let token = key.sign(&claims(issuer, "me", &[]));
        async move { client.until_rejected(&token, Code::Unavailable, UNAVAILABLE).await }
    };
    let (current, ..) = tokio::join!(
        rotate(&client, &secure, &rotating),
        revoke(&client, &plain),
        join_all(broken.iter().map(|(issuer, _)| rejected(issuer))),
        rejected("untrusted"),
    );
    for expected in broken
        .iter()
        .map(|(_, expected)| *expected)
        .chain(["invalid peer certificate"])
    {
        server.cluster.node(1).wait_for_log(expected).await;
    }

    // The last good keys outlive garbage from the provider, and a reload at the same time.
    secure.serve("/keys", "<html>maintenance</html>");
    write(&path, &entry(&rotating, "ca-file = 'ca.crt'"));
    client
        .until_rejected(
            &key.sign(&claims("public", "me", &[])),
            Code::PermissionDenied,
            "is not trusted",
        )
        .await;
    server
        .cluster
        .node(1)
        .wait_for_log("/moved: it is not a JSON Web Key Set")
        .await;
    client
        .with_token(&current.sign(&claims(&rotating, "during the outage", &[])))
        .await
        .expect("accepted");
    assert!(
        server
            .metric(&format!(
                "auth_jwks_fetches{{issuer=\"{rotating}\",outcome=\"failure\"}}"
            ))
            .await
            > 0.0
    );
}

fn entry(issuer: &str, settings: &str) -> String {
    format!("[[jwt]]\nissuer = '{issuer}'\naudience = '{AUDIENCE}'\n{settings}\n")
}

/// Takes a provider from down to up, and rotates its key. Returns the new key.
async fn rotate(client: &Client, provider: &Provider, issuer: &str) -> SigningKey {
    let [old, new] = ["old", "new"].map(|id| SigningKey::generate(id, Algorithm::ES256));
    let old_token = old.sign(&claims(issuer, "me", &[]));
    client.until_rejected(&old_token, Code::Unavailable, UNAVAILABLE).await;
    provider.serve("/keys", &key_set(&[&old]));
    provider.serve_with("/moved", "302 Found\r\nlocation: /keys", "");
    provider.serve_discovery("/tenant", issuer, &format!("{}/moved", provider.url));
    client.accepts(&old_token).await;

    // The new key is never denied, although tokens with unknown key ids compete for the refresh.
    let begun = Instant::now();
    let before = provider.requests("/keys");
    provider.serve("/keys", &key_set(&[&new]));
    let new_token = new.sign(&claims(issuer, "me", &[]));
    let stranger = SigningKey::generate("unknown", Algorithm::ES256).sign(&claims(issuer, "me", &[]));
    let unknown = join_all((0..50).map(|_| client.denies(&stranger, "no ES256 signing key")));
    tokio::join!(client.accepts(&new_token), unknown);
    let fetches = (provider.requests("/keys") - before) as u64;
    assert!(fetches <= 2 + begun.elapsed().as_secs() / 2, "{fetches} fetches");
    assert!(
        client.with_token(&old_token).await.is_err(),
        "a cached token does not outlive its key"
    );
    new
}

/// Replaces a key without changing its id, and then revokes it. Only the periodic refresh can notice the revocation,
/// because the token is cached. The issuer's other key set is down throughout.
async fn revoke(client: &Client, provider: &Provider) {
    let mut token = String::new();
    for key in ["same"; 2].map(|id| SigningKey::generate(id, Algorithm::ES256)) {
        provider.serve("/periodic", &key_set(&[&key]));
        token = key.sign(&claims("periodic", "me", &[]));
        client.until_accepted(&token).await;
    }
    provider.serve("/periodic", &key_set(&[]));
    client.until_rejected(&token, Code::Unavailable, UNAVAILABLE).await;
}

/// Returns issuers whose keys must not be used, each with what the node logs about it.
fn broken_issuers(secure: &Provider, plain: &Provider) -> Vec<(String, &'static str)> {
    let here = &secure.url;
    let downgraded = format!("{}/keys", plain.url);
    secure.serve("/huge", &" ".repeat(2 << 20));
    secure.serve_with("/error", "503 Service Unavailable", "");
    secure.serve_with("/loop", "302 Found\r\nlocation: /loop", "");
    secure.serve_with(
        "/downgrade",
        &format!("302 Found\r\nlocation: {}/redirected", plain.url),
        "",
    );
    let cases = [
        ("/a", format!("{here}/huge"), "is larger than"),
        ("/b", format!("{here}/error"), "returned 503"),
        ("/c", format!("{here}/loop"), "too many redirects"),
        ("/d", format!("{here}/downgrade"), "/redirected has no TLS"),
        ("/e", downgraded, "/keys has no TLS"),
        ("/f", "file:///etc/passwd".to_string(), "must start with https://"),
    ];
    let mut issuers = vec![(
        format!("{here}/mismatch"),
        "the provider calls itself \"https://else.test\"",
    )];
    secure.serve_discovery("/mismatch", "https://else.test", &format!("{here}/keys"));
    for (prefix, jwks_uri, expected) in cases {
        let issuer = format!("{here}{prefix}");
        secure.serve_discovery(prefix, &issuer, &jwks_uri);
        issuers.push((issuer, expected));
    }
    issuers
}
