//! Parsing URIs, and the allow-list.

use std::path::Path;

use super::uri;
use crate::BlobUri;

#[test]
fn every_form_has_one_canonical_text() {
    for (text, canonical) in [
        ("s3://bucket/", "s3://bucket"),
        ("S3://bucket/a/%62/", "s3://bucket/a/b"),
        (
            "s3://bucket/a%2Fb?region=eu-west-1&env=far",
            "s3://bucket/a/b?env=far&region=eu-west-1",
        ),
        ("gs://my_bucket/100%25 sure", "gs://my_bucket/100%25%20sure"),
        ("azure://box/a", "az://box/a"),
        ("abfss://box@acme.dfs.core.windows.net/a", "az://box/a?account=acme"),
        ("https://acme.blob.core.windows.net/box/a", "az://box/a?account=acme"),
        ("file:///mnt/my archive/", "file:///mnt/my%20archive"),
        ("/mnt/my archive/", "file:///mnt/my%20archive"),
        ("/mnt/a%20b?c#d", "file:///mnt/a%2520b%3Fc%23d"),
    ] {
        assert_eq!(uri(text).to_string(), canonical);
        assert_eq!(uri(canonical), uri(text));
    }
    let path = Path::new("/mnt/what? 100% #1");
    assert_eq!(BlobUri::from_directory(path).unwrap().directory().unwrap(), path);
    assert!(BlobUri::from_uri("/mnt/archive").is_err());
}

#[test]
fn bad_uris_are_rejected_without_being_repeated() {
    for (text, reason) in [
        ("mnt/SECRET", "absolute path"),
        ("./SECRET", "absolute path"),
        ("/mnt/../SECRET", "'..'"),
        ("/", "other than /"),
        ("file://SECRET/relative", "three slashes"),
        ("file:///", "other than /"),
        ("s3:///SECRET", "bucket's name"),
        ("s3://key:SECRET@bucket", "credentials"),
        ("s3://SECRET@bucket", "credentials"),
        ("s3://server:9000/SECRET", "AWS_ENDPOINT_URL"),
        ("s3://bucket?endpoint=https://SECRET", "only env, region"),
        ("s3://bucket?region=evil.example/SECRET", "lowercase letters"),
        ("s3://bucket?env=a&env=b", "twice"),
        ("s3://bucket--use1-az4--x-s3", "S3 Express"),
        ("s3://bucket/a/../SECRET", "'..'"),
        ("s3://bucket/a/%2e%2E/SECRET", "'..'"),
        ("s3://bucket/a/..%2FSECRET", "'..'"),
        ("s3://bucket/a//SECRET", "empty segment"),
        ("s3://bucket/a#SECRET", "'#'"),
        ("file:///mnt/a/.\t./SECRET", "control character"),
        ("file:///mnt/a\\..\\SECRET", "backslash"),
        (
            "https://acme.blob.core.windows.net/box?sig=SECRET",
            "environment variables",
        ),
        (
            "https://acme.blob.core.windows.net.evil.example/SECRET",
            "az://CONTAINER",
        ),
    ] {
        let error = text.parse::<BlobUri>().unwrap_err().to_string();
        assert!(error.contains(reason) && !error.contains("SECRET"), "{text}: {error}");
    }
}

#[test]
fn a_prefix_admits_only_what_lies_below_it() {
    let allowed = uri("s3://bucket/team");
    for inside in ["s3://bucket/team", "s3://bucket/team/", "s3://bucket/%74eam/a/b"] {
        assert!(uri(inside).is_within(&allowed), "{inside}");
    }
    for outside in [
        "s3://bucket",
        "s3://bucket/team-b",
        "s3://bucket/Team",
        "s3://bucket/team%252Fa",
        "s3://bucket2/team",
        "gs://bucket/team",
        "s3://bucket/team?env=backup",
        "s3://bucket/team?region=eu-west-1",
    ] {
        assert!(!uri(outside).is_within(&allowed), "{outside}");
    }
    assert!(allowed.is_within(&uri("s3://bucket")));
    assert!(!uri("s3://bucket-b").is_within(&uri("s3://bucket")));
}
