//! The environment variables that say how to reach a bucket.
//!
//! Only the variables listed here are read, as `docs/operate/object-storage.md` says. A URI with `?env=NAME` reads
//! them with the prefix `NAME_` instead, and ignores the variables without that prefix. This way, one server's keys are
//! never sent to another server.

use std::collections::BTreeMap;

use url::Url;

use crate::{BlobUri, Error, Scheme};

/// A setting's name, and the variables that provide it, in order of precedence. Apart from [`CA_BUNDLE`] and
/// [`UNSUPPORTED`], the names are configuration keys of `object_store`.
type Variables = &'static [(&'static str, &'static [&'static str])];

/// A file with further root certificates.
pub(super) const CA_BUNDLE: &str = "ca_bundle";
/// A source of credentials that the cloud's own tools would use, and that `object_store` does not implement.
const UNSUPPORTED: &str = "unsupported";

const S3: Variables = &[
    ("access_key_id", &["AWS_ACCESS_KEY_ID"]),
    ("secret_access_key", &["AWS_SECRET_ACCESS_KEY"]),
    ("session_token", &["AWS_SESSION_TOKEN"]),
    ("web_identity_token_file", &["AWS_WEB_IDENTITY_TOKEN_FILE"]),
    ("role_arn", &["AWS_ROLE_ARN"]),
    ("role_session_name", &["AWS_ROLE_SESSION_NAME"]),
    ("endpoint_url_sts", &["AWS_ENDPOINT_URL_STS"]),
    (
        "container_credentials_relative_uri",
        &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    ),
    (
        "container_credentials_full_uri",
        &["AWS_CONTAINER_CREDENTIALS_FULL_URI"],
    ),
    (
        "container_authorization_token_file",
        &["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    ),
    ("metadata_endpoint", &["AWS_EC2_METADATA_SERVICE_ENDPOINT"]),
    ("region", &["AWS_REGION", "AWS_DEFAULT_REGION"]),
    ("endpoint", &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]),
    ("allow_http", &["AWS_ALLOW_HTTP"]),
    ("virtual_hosted_style_request", &["AWS_VIRTUAL_HOSTED_STYLE_REQUEST"]),
    ("checksum_algorithm", &["AWS_CHECKSUM_ALGORITHM"]),
    ("server_side_encryption", &["AWS_SERVER_SIDE_ENCRYPTION"]),
    ("sse_kms_key_id", &["AWS_SSE_KMS_KEY_ID"]),
    (CA_BUNDLE, &["AWS_CA_BUNDLE"]),
    (UNSUPPORTED, &["AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE"]),
];

const GCS: Variables = &[
    ("application_credentials", &["GOOGLE_APPLICATION_CREDENTIALS"]),
    ("service_account_key", &["GOOGLE_SERVICE_ACCOUNT_KEY"]),
    ("base_url", &["GOOGLE_BASE_URL"]),
    ("allow_http", &["GOOGLE_ALLOW_HTTP"]),
    ("skip_signature", &["GOOGLE_SKIP_SIGNATURE"]),
];

const AZURE: Variables = &[
    ("account_name", &["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT"]),
    ("account_key", &["AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_KEY"]),
    ("sas_token", &["AZURE_STORAGE_SAS_TOKEN"]),
    ("client_id", &["AZURE_CLIENT_ID"]),
    ("tenant_id", &["AZURE_TENANT_ID"]),
    ("client_secret", &["AZURE_CLIENT_SECRET"]),
    ("federated_token_file", &["AZURE_FEDERATED_TOKEN_FILE"]),
    ("authority_host", &["AZURE_AUTHORITY_HOST"]),
    ("identity_endpoint", &["IDENTITY_ENDPOINT"]),
    ("use_azure_cli", &["AZURE_USE_AZURE_CLI"]),
    ("endpoint", &["AZURE_STORAGE_ENDPOINT"]),
    ("allow_http", &["AZURE_ALLOW_HTTP"]),
    (UNSUPPORTED, &["AZURE_STORAGE_CONNECTION_STRING"]),
];

/// The settings that select a source of credentials. Without any, the machine's metadata service is asked.
const CREDENTIALS: [&str; 11] = [
    "access_key_id",
    "web_identity_token_file",
    "container_credentials_relative_uri",
    "container_authorization_token_file",
    "application_credentials",
    "service_account_key",
    "account_key",
    "sas_token",
    "client_secret",
    "federated_token_file",
    "use_azure_cli",
];
const FLAGS: [&str; 4] = [
    "allow_http",
    "virtual_hosted_style_request",
    "skip_signature",
    "use_azure_cli",
];
const URLS: [&str; 7] = [
    "endpoint",
    "base_url",
    "endpoint_url_sts",
    "container_credentials_full_uri",
    "metadata_endpoint",
    "authority_host",
    "identity_endpoint",
];

/// The validated settings of one bucket. They include secrets, so there is no `Debug`.
pub(super) struct Settings {
    pub uri: BlobUri,
    values: BTreeMap<&'static str, String>,
}

impl Settings {
    /// Reads and checks the variables that apply to `uri`.
    pub fn read(uri: &BlobUri, lookup: impl Fn(&str) -> Option<String>) -> Result<Self, Error> {
        let mut settings = Self {
            uri: uri.clone(),
            values: BTreeMap::new(),
        };
        let mut unsupported = None;
        for (name, variables) in variables(uri.scheme()) {
            // Templates often leave a variable empty, so an empty one counts as unset. A secret that was read from a
            // file ends with a line break, so values are trimmed.
            let found = variables.iter().find_map(|variable| {
                let variable = settings.variable(variable);
                Some((lookup(&variable).filter(|value| !value.trim().is_empty())?, variable))
            });
            let Some((value, variable)) = found else { continue };
            if *name == UNSUPPORTED {
                unsupported = Some(variable);
                continue;
            }
            let value = normalize(name, value.trim()).map_err(|rule| Error::Invalid(format!("{variable} {rule}")))?;
            settings.values.insert(name, value);
        }
        settings.check_named_environment()?;
        // Fail instead of falling back to the machine's role, which is not the identity that the operator chose.
        if let Some(variable) = unsupported
            && !settings.has_credentials()
        {
            return Err(Error::Invalid(format!(
                "{variable} is not supported; {}",
                settings.how_to_authenticate()
            )));
        }
        for (option, name) in [("region", "region"), ("account", "account_name")] {
            settings
                .values
                .extend(uri.option(option).map(|value| (name, value.to_string())));
        }
        settings.check_endpoint()?;
        Ok(settings)
    }

    /// Returns a setting.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Returns whether a flag is on.
    pub fn is_on(&self, name: &str) -> bool {
        self.get(name) == Some("true")
    }

    /// Returns the configuration keys of `object_store`, with their values.
    pub fn options(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values
            .iter()
            .filter(|(name, _)| **name != CA_BUNDLE)
            .map(|(name, value)| (*name, value.as_str()))
    }

    /// Returns whether a variable names a source of credentials.
    pub fn has_credentials(&self) -> bool {
        CREDENTIALS
            .iter()
            .any(|name| self.get(name).is_some_and(|value| value != "false"))
    }

    /// Returns the name under which this bucket reads a variable.
    pub fn variable(&self, name: &str) -> String {
        self.uri
            .option("env")
            .map_or_else(|| name.to_string(), |env| format!("{}_{name}", env.to_uppercase()))
    }

    /// Returns the remedy for missing credentials.
    pub fn how_to_authenticate(&self) -> String {
        let variable = |name| self.variable(name);
        match self.uri.scheme() {
            Scheme::S3 => format!(
                "set {} and {}, or attach a role to the pod or machine (~/.aws is not read: run `aws configure \
                 export-credentials --format env` to use a profile)",
                variable("AWS_ACCESS_KEY_ID"),
                variable("AWS_SECRET_ACCESS_KEY")
            ),
            Scheme::Gcs => format!(
                "set {} to the key file of a service account, or attach a service account to the pod or machine",
                variable("GOOGLE_APPLICATION_CREDENTIALS")
            ),
            Scheme::Azure | Scheme::File => format!(
                "set {} or {}, or attach an identity to the pod or machine",
                variable("AZURE_STORAGE_ACCOUNT_KEY"),
                variable("AZURE_STORAGE_SAS_TOKEN")
            ),
        }
    }

    fn check_named_environment(&self) -> Result<(), Error> {
        if self.uri.option("env").is_none() {
            return Ok(());
        }
        if self.values.is_empty() {
            return Err(Error::Invalid(format!(
                "none of the environment variables that its ?env= option selects is set; {}",
                self.how_to_authenticate()
            )));
        }
        // Without credentials, the client would fall back to the machine's AWS role, and send that role's token to
        // another provider.
        if self.uri.scheme() == Scheme::S3 && self.get("endpoint").is_some() && !self.has_credentials() {
            let id = self.variable("AWS_ACCESS_KEY_ID");
            let key = self.variable("AWS_SECRET_ACCESS_KEY");
            return Err(Error::Invalid(format!(
                "its server needs credentials of its own; set {id} and {key}"
            )));
        }
        Ok(())
    }

    fn check_endpoint(&self) -> Result<(), Error> {
        if self.uri.scheme() == Scheme::Azure && self.get("account_name").is_none() {
            let variable = self.variable("AZURE_STORAGE_ACCOUNT_NAME");
            return Err(Error::Invalid(format!(
                "name the storage account in {variable}, or with ?account=NAME"
            )));
        }
        let endpoint = self
            .get("endpoint")
            .or_else(|| self.get("base_url"))
            .unwrap_or_default();
        if endpoint.starts_with("http:") && !self.is_on("allow_http") {
            let flag = variables(self.uri.scheme())
                .iter()
                .find(|(name, _)| *name == "allow_http");
            let variable = self.variable(flag.and_then(|(_, names)| names.first()).unwrap_or(&""));
            return Err(Error::Invalid(format!(
                "{endpoint} is not encrypted; use https, or set {variable}=true"
            )));
        }
        Ok(())
    }
}

fn variables(scheme: Scheme) -> Variables {
    match scheme {
        Scheme::S3 => S3,
        Scheme::Gcs => GCS,
        Scheme::Azure => AZURE,
        Scheme::File => &[],
    }
}

/// Returns the canonical form of a value, or the rule that it breaks. `object_store` panics on a value that cannot be
/// part of a URL or a header.
fn normalize(name: &str, value: &str) -> Result<String, &'static str> {
    if FLAGS.contains(&name) {
        return match value.to_ascii_lowercase().as_str() {
            "true" | "1" => Ok("true".to_string()),
            "false" | "0" => Ok("false".to_string()),
            _ => Err("must be true or false"),
        };
    }
    if URLS.contains(&name) {
        let is_plain = |url: &Url| url.username().is_empty() && url.password().is_none() && url.query().is_none();
        let url = Url::parse(value)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https") && is_plain(url));
        let url = url.filter(|url| url.as_str().parse::<::http::Uri>().is_ok());
        let url = url.ok_or("must be a URL such as https://HOST:PORT, without credentials or a query")?;
        return Ok(url.as_str().trim_end_matches('/').to_string());
    }
    let fits_a_host = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if matches!(name, "region" | "account_name" | "tenant_id") && !value.chars().all(fits_a_host) {
        return Err("must consist of letters, digits and '-'");
    }
    if name != "service_account_key" && value.contains(char::is_control) {
        return Err("must be a single line");
    }
    Ok(value.to_string())
}
