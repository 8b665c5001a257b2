//! Which JWTs are accepted, what they grant, and what checking them costs.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bristlecone_cluster_tests::jwt::{AUDIENCE, ISSUER, SigningKey, TokenIssuer, claims, key_set};
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;
use futures::future::join_all;
use jsonwebtoken::{Algorithm, EncodingKey, Header, get_current_timestamp};
use serde_json::{Value, json};
use tonic::Code;

use super::{Client, Server, write};

/// An issuer with its own notation for permissions, and no clock leeway.
const OTHER_ISSUER: &str = "other";
const SIGNATURE_CHECKS: &str = "auth_jwt_signature_checks";

#[tier(ci, idle)]
async fn only_valid_tokens_are_accepted_and_each_denial_has_a_reason() {
    let mut server = Server::new("jwt");
    let issuer = TokenIssuer::new(Path::new(&server.path("auth")));
    let other_key = SigningKey::generate("other", Algorithm::ES384);
    let unusable = SigningKey::generate("unusable", Algorithm::ES256);
    write(server.path("auth/jwks.json"), &mixed_key_set(&issuer.key, &unusable));
    let edwards = SigningKey::generate("edwards", Algorithm::EdDSA);
    write(server.path("other.json"), &key_set(&[&other_key, &edwards]));
    let config = format!(
        "{}algorithms = ['ES256', 'RS256', 'EdDSA']
        [[jwt]]
        issuer = '{OTHER_ISSUER}'
        audience = ['unused', '{AUDIENCE}']
        jwks-uris = ['file://{}']
        algorithms = ['ES256', 'ES384', 'EdDSA']
        clock-leeway = '0s'
        permissions-claim = '/realm/roles'
        permissions-regex = '^(?P<role>[a-z]+)@(?P<namespace>.+)$'",
        issuer.config(),
        server.path("other.json")
    );
    write(issuer.config_path(), &config);
    let client = server.start(&["--auth-config", &issuer.config_path().display().to_string()]);

    check_permissions(&client, &issuer, &other_key).await;
    client.accepts(&edwards.sign(&claims(OTHER_ISSUER, "me", &[]))).await;
    let corpus = [
        malformed(&issuer.key),
        bad_claims(&issuer.key),
        bad_keys(&issuer.key, &other_key, &unusable),
    ]
    .concat();
    assert!(corpus.len() >= 30);
    join_all(corpus.iter().map(|(token, expected)| client.denies(token, expected))).await;
    let valid = issuer.token("me", &[]);
    for header in [valid.as_str(), &format!("Basic {valid}"), "Bearer", ""] {
        assert!(
            client
                .decision(Some(header))
                .await
                .expect_err("not a bearer token")
                .contains("must be `Bearer`")
        );
    }
    client
        .decision(Some(&format!("bEARER  {valid}")))
        .await
        .expect("the scheme is not case-sensitive");
    check_cache(&server, &client, &issuer.key, &other_key).await;

    let log = server.cluster.node(1).log();
    let mut signatures = corpus
        .iter()
        .filter_map(|(token, _)| token.rsplit('.').next())
        .filter(|part| part.len() > 40);
    assert!(signatures.all(|signature| !log.contains(signature)), "{log}");
}

async fn check_permissions(client: &Client, issuer: &TokenIssuer, other_key: &SigningKey) {
    let permissions = json!([
        "a:read",
        "a:WRITE",
        "B:worker",
        "temporal-system:Read",
        "c:owner",
        "d:e:admin",
        "f",
        ":admin",
        "g: admin",
        7
    ]);
    let token = issuer.key.sign(&with("permissions", permissions));
    assert_eq!(
        client.accepts(&token).await,
        ["temporal-system:read", "B:worker", "a:read", "a:write"]
    );
    let identity = client.with_token(&token).await.expect("accepted");
    assert_eq!((identity.method.as_str(), identity.subject.as_str()), ("jwt", "me"));
    assert!(
        client
            .accepts(&issuer.key.sign(&with("permissions", json!("a:admin"))))
            .await
            .is_empty()
    );

    let now = get_current_timestamp();
    for accepted in [
        with("aud", json!(["x", AUDIENCE])),
        with("nbf", json!(now + 30)),
        with("exp", json!(4e9 + 0.5)),
    ] {
        client.accepts(&issuer.key.sign(&accepted)).await;
    }
    client
        .accepts(
            &issuer
                .key
                .sign_with(&Header::new(Algorithm::ES256), &claims(ISSUER, "no key id", &[])),
        )
        .await;

    let mut nested = claims(OTHER_ISSUER, "me", &["a:admin"]);
    nested["realm"] = json!({ "roles": ["write@orders", "admin@temporal-system", "b:admin"] });
    assert_eq!(
        client.accepts(&other_key.sign(&nested)).await,
        ["temporal-system:admin", "orders:write"]
    );
}

/// A cached token needs no signature check, is served during a flood of forged tokens, and still expires.
async fn check_cache(server: &Server, client: &Client, key: &SigningKey, other_key: &SigningKey) {
    let cached = key.sign(&claims(ISSUER, "cached", &[]));
    client.accepts(&cached).await;
    let before = server.metric(SIGNATURE_CHECKS).await;
    for _ in 0..10 {
        client.accepts(&cached).await;
    }
    assert_eq!(server.metric(SIGNATURE_CHECKS).await, before);

    let forged = SigningKey::generate("key-1", Algorithm::ES256).sign(&claims(ISSUER, "forger", &[]));
    let attacker = Client::new(&server.cluster.address(1));
    let flood = join_all((0..200).map(|_| attacker.with_token(&forged)));
    let fresh = key.sign(&claims(ISSUER, "new", &[]));
    let (rejected, served, _) = tokio::join!(flood, client.with_token(&cached), client.accepts(&fresh));
    assert!(rejected.iter().all(Result::is_err));
    served.expect("a cached token does not wait for a signature check");

    let brief = until("a short-lived token", || async {
        let mut brief = claims(OTHER_ISSUER, "brief", &[]);
        brief["exp"] = json!(get_current_timestamp() + 2);
        let brief = other_key.sign(&brief);
        client.with_token(&brief).await.map(|_| brief)
    });
    client
        .until_rejected(&brief.await, Code::PermissionDenied, "expired")
        .await;
}

fn malformed(key: &SigningKey) -> Vec<(String, &'static str)> {
    let valid = key.sign(&claims(ISSUER, "me", &[]));
    let parts: Vec<&str> = valid.split('.').collect();
    let header = parts[0];
    let payload = parts[1];
    let signature = parts[2];
    let elevated = encode(&claims(ISSUER, "me", &["temporal-system:admin"]));
    let critical = Header {
        crit: Some(vec!["unknown".into()]),
        ..key.header()
    };
    let nested = URL_SAFE_NO_PAD.encode("[".repeat(10_000));
    vec![
        ("opaque".into(), "not a JWT"),
        ("..".into(), "not a JWT"),
        (format!("{header}.{payload}"), "not a JWT"),
        (format!("{valid}.{signature}.{signature}"), "not a JWT"),
        (format!("{header}.!!!.{signature}"), "not a JWT"),
        (format!("{header}.{nested}.{signature}"), "not a JWT"),
        (key.sign(&with("padding", json!("x".repeat(30_000)))), "longer than"),
        (format!("!!!.{payload}.{signature}"), "header is malformed"),
        (
            format!("{}.{payload}.", encode(&json!({ "alg": "none" }))),
            "`alg` is not supported",
        ),
        (
            format!("{}.{payload}.", encode(&json!({ "alg": "nOnE", "kid": "key-1" }))),
            "`alg` is not supported",
        ),
        (
            format!("{}.{payload}.{signature}", encode(&json!({ "kid": "key-1" }))),
            "header is malformed",
        ),
        (
            key.sign_with(&critical, &claims(ISSUER, "me", &[])),
            "unsupported extension",
        ),
        (format!("{header}.{payload}."), "signature is invalid"),
        (
            format!("{header}.{payload}.{}", URL_SAFE_NO_PAD.encode([0; 64])),
            "signature is invalid",
        ),
        (format!("{header}.{elevated}.{signature}"), "signature is invalid"),
        (format!("{header}.{payload}.!!!"), "malformed"),
        ("bck_0123".into(), "API key is malformed"),
        (
            format!("bck_{}_{}", "0".repeat(16), "0".repeat(64)),
            "API key 0000000000000000 is unknown",
        ),
    ]
}

fn bad_claims(key: &SigningKey) -> Vec<(String, &'static str)> {
    let now = get_current_timestamp();
    let cases = [
        (json!(["not an object"]), "no `iss` claim"),
        (without("iss"), "no `iss` claim"),
        (with("iss", json!([ISSUER])), "no `iss` claim"),
        (with("iss", json!("https://evil.test")), "is not trusted"),
        (with("iss", json!(format!("{ISSUER}/"))), "trailing slash"),
        (without("aud"), "`aud` claim is missing"),
        (with("aud", json!(7)), "`aud` claim is missing or has the wrong type"),
        (with("aud", json!("another")), "`aud` claim is not an `audience`"),
        (with("aud", json!([])), "`aud` claim is not an `audience`"),
        (without("exp"), "no numeric `exp`"),
        (with("exp", json!("4000000000")), "no numeric `exp`"),
        (with("exp", json!(now - 120)), "expired at"),
        (with("exp", json!(-1e300)), "expired at"),
        (with("nbf", json!(now + 1_800)), "not valid yet"),
        (
            with("nbf", json!("now")),
            "`nbf` claim is missing or has the wrong type",
        ),
        (without("sub"), "no `sub` claim"),
        (with("sub", json!(7)), "no `sub` claim"),
    ];
    cases
        .into_iter()
        .map(|(claims, expected)| (key.sign(&claims), expected))
        .collect()
}

fn bad_keys(key: &SigningKey, other_key: &SigningKey, unusable: &SigningKey) -> Vec<(String, &'static str)> {
    let valid = claims(ISSUER, "me", &[]);
    let forger = SigningKey::generate("key-1", Algorithm::ES256);
    let embedded = Header {
        jwk: serde_json::from_value(forger.jwk()).ok(),
        ..forger.header()
    };
    let named = |id: &str| Header {
        kid: Some(id.into()),
        ..key.header()
    };
    let unsigned = |algorithm, id| {
        format!(
            "{}.{}.AAAA",
            encode(&json!({ "alg": algorithm, "kid": id })),
            encode(&valid)
        )
    };
    let public_key_as_secret = EncodingKey::from_secret(key.jwk().to_string().as_bytes()).expect("not empty");
    let symmetric = Header {
        alg: Algorithm::HS256,
        ..key.header()
    };
    vec![
        (forger.sign(&valid), "signature is invalid"),
        (forger.sign_with(&embedded, &valid), "signature is invalid"),
        (
            jsonwebtoken::encode(&symmetric, &valid, &public_key_as_secret).expect("signed"),
            "HS256 is not allowed",
        ),
        (other_key.sign(&valid), "ES384 is not allowed"),
        (key.sign(&claims(OTHER_ISSUER, "me", &[])), "no ES256 signing key"),
        (
            key.sign_with(&named("../../etc/passwd"), &valid),
            "no ES256 signing key",
        ),
        (unusable.sign_with(&named("encryption"), &valid), "no ES256 signing key"),
        (unusable.sign_with(&named("wrapping"), &valid), "no ES256 signing key"),
        (unsigned("RS256", "key-1"), "no RS256 signing key"),
        (unsigned("RS256", "weak"), "no RS256 signing key"),
        (unsigned("EdDSA", "short"), "no EdDSA signing key"),
    ]
}

/// Returns a key set in which `key` follows keys that must not be used.
fn mixed_key_set(key: &SigningKey, unusable: &SigningKey) -> String {
    let restricted = |id: &str, field: &str, value: Value| {
        let mut jwk = unusable.jwk();
        jwk["kid"] = json!(id);
        jwk[field] = value;
        jwk
    };
    let keys = json!([
        restricted("encryption", "use", json!("enc")),
        restricted("wrapping", "key_ops", json!(["wrapKey"])),
        { "kid": "weak", "kty": "RSA", "n": URL_SAFE_NO_PAD.encode([255; 128]), "e": "AQAB" },
        { "kid": "short", "kty": "OKP", "crv": "Ed25519", "x": "AAAA" },
        { "kid": "key-1", "kty": "oct", "k": "AAAA" },
        { "kid": "curve", "kty": "EC", "crv": "secp256k1", "x": "AAAA", "y": "AAAA" },
        { "kid": 7 },
        "not a key",
        key.jwk(),
    ]);
    json!({ "keys": keys }).to_string()
}

fn with(name: &str, value: Value) -> Value {
    let mut claims = claims(ISSUER, "me", &[]);
    claims[name] = value;
    claims
}

fn without(name: &str) -> Value {
    let mut claims = claims(ISSUER, "me", &[]);
    claims.as_object_mut().expect("an object").remove(name);
    claims
}

fn encode(part: &Value) -> String {
    URL_SAFE_NO_PAD.encode(part.to_string())
}
