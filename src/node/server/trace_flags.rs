//! Turns the `--otlp-*` flags of a node and the standard `OTEL_*` variables into its tracing settings.
//!
//! # Contract
//! A flag takes precedence over a variable, except that the variables can always turn tracing off. While tracing is on,
//! an invalid value is an error, and a variable that has no effect here causes a warning.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bristlecone_base::traces::{Protocol, Sampling, TraceOptions, parse_headers, parse_pairs};
use clap::ValueEnum;
use url::Url;

/// The path to which OTLP over HTTP sends spans.
const TRACES_PATH: &str = "/v1/traces";
/// The prefixes of the standard variables. Kubernetes sets others, such as `OTEL_COLLECTOR_PORT` for a service, and
/// those must not cause warnings.
const STANDARD_PREFIXES: [&str; 13] = [
    "OTEL_ATTRIBUTE_",
    "OTEL_BSP_",
    "OTEL_CONFIG_FILE",
    "OTEL_EVENT_",
    "OTEL_EXPORTER_",
    "OTEL_LOGS_EXPORTER",
    "OTEL_METRICS_EXPORTER",
    "OTEL_PROPAGATORS",
    "OTEL_RESOURCE_ATTRIBUTES",
    "OTEL_SDK_DISABLED",
    "OTEL_SERVICE_NAME",
    "OTEL_SPAN_",
    "OTEL_TRACES_",
];

/// The flags of `start-dev`. For `start`, the same settings also come from a file; see `settings.rs`.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub struct TraceFlags {
    /// Send traces to the OpenTelemetry collector at this URL, such as `http://localhost:4317` [default: no traces,
    /// unless the standard OTEL_* variables turn them on].
    #[arg(long, env = "BRISTLECONE_OTLP_ENDPOINT", value_name = "URL")]
    pub otlp_endpoint: Option<String>,
    /// Protocol of the collector [default: grpc].
    #[arg(long, env = "BRISTLECONE_OTLP_PROTOCOL", value_enum, value_name = "PROTOCOL")]
    pub otlp_protocol: Option<Protocol>,
    /// Fraction of requests to trace, from 0 to 1. Applies only to requests without a trace context [default: 1].
    #[arg(long, env = "BRISTLECONE_OTLP_SAMPLE_RATIO", value_name = "RATIO")]
    pub otlp_sample_ratio: Option<f64>,
    /// Stop tracing new requests while the node produces more spans per second than this [default: 2000].
    #[arg(long, env = "BRISTLECONE_OTLP_SPANS_PER_SECOND", value_name = "N")]
    pub otlp_spans_per_second: Option<u32>,
    /// Service name in traces [default: bristlecone].
    #[arg(long, env = "BRISTLECONE_OTLP_SERVICE_NAME", value_name = "NAME")]
    pub otlp_service_name: Option<String>,
    /// File with headers for the collector, one NAME=VALUE per line.
    #[arg(long, env = "BRISTLECONE_OTLP_HEADERS_FILE", value_name = "FILE")]
    pub otlp_headers_file: Option<PathBuf>,
    /// PEM file with the CAs of the collector's certificate [default: the system's CAs].
    #[arg(long, env = "BRISTLECONE_OTLP_CA", value_name = "FILE")]
    pub otlp_ca: Option<PathBuf>,
    /// PEM file with a client certificate for the collector.
    #[arg(long, env = "BRISTLECONE_OTLP_CERT", value_name = "FILE")]
    pub otlp_cert: Option<PathBuf>,
    /// PEM file with the private key of --otlp-cert.
    #[arg(long, env = "BRISTLECONE_OTLP_KEY", hide_env_values = true, value_name = "FILE")]
    pub otlp_key: Option<PathBuf>,
}

/// The standard `OTEL_*` variables that have not been used yet. `Debug` does not show their values.
#[derive(Clone, Default)]
pub struct OtelVariables(BTreeMap<String, String>);

/// A value, with the name of the flag or variable that it comes from.
struct Given {
    source: String,
    value: String,
}

impl TraceFlags {
    /// Returns the settings, or `None` if tracing is off. Logs a warning for each setting that has no effect.
    ///
    /// # Errors
    /// A value is invalid, the settings conflict, or a file that they name is unusable.
    pub fn into_options(self, variables: OtelVariables) -> anyhow::Result<Option<TraceOptions>> {
        let mut warnings = Vec::new();
        let options = self.resolve(variables, &mut warnings)?;
        options
            .as_ref()
            .map(TraceOptions::check_files)
            .transpose()
            .context("invalid tracing settings")?;
        for warning in warnings {
            tracing::warn!("tracing: {warning}");
        }
        Ok(options)
    }

    fn resolve(self, mut env: OtelVariables, warnings: &mut Vec<String>) -> anyhow::Result<Option<TraceOptions>> {
        let exporters = env.take("OTEL_TRACES_EXPORTER");
        if let Some(source) = turned_off_by(env.take("OTEL_SDK_DISABLED"), exporters.as_ref(), warnings) {
            warnings.extend(
                self.otlp_endpoint
                    .map(|_| format!("{source} turns tracing off; ignoring --otlp-endpoint")),
            );
            return Ok(None);
        }
        let flag = self.otlp_endpoint.clone().map(|value| Given {
            source: "--otlp-endpoint".to_owned(),
            value,
        });
        let endpoint = flag.or(env.take_exporter("ENDPOINT"));
        if endpoint.is_none() && exporters.is_none() {
            ensure!(
                self == Self::default(),
                "the other --otlp-* settings have no effect without --otlp-endpoint"
            );
            return Ok(None);
        }
        let protocol = match (self.otlp_protocol, env.take_exporter("PROTOCOL")) {
            (None, Some(given)) => {
                Protocol::from_str(&given.value, true).map_err(|_| given.is_not("grpc or http/protobuf"))?
            }
            (flag, _) => flag.unwrap_or_default(),
        };
        let is_insecure = env
            .take_exporter("INSECURE")
            .is_some_and(|given| given.is_true(warnings));
        let mut options = TraceOptions {
            protocol,
            ..TraceOptions::new(url(endpoint, protocol, is_insecure)?)
        };
        self.apply_sampling(&mut options, &mut env)?;
        self.apply_resource(&mut options, &mut env)?;
        self.apply_connection(&mut options, &mut env)?;
        warnings.extend(env.unsupported());
        Ok(Some(options))
    }

    fn apply_sampling(&self, options: &mut TraceOptions, env: &mut OtelVariables) -> anyhow::Result<()> {
        if let Some(ratio) = self.otlp_sample_ratio {
            ensure!(
                (0.0..=1.0).contains(&ratio),
                "--otlp-sample-ratio {ratio} is not between 0 and 1"
            );
            options.sampling.ratio = ratio;
            env.0.retain(|name, _| !name.starts_with("OTEL_TRACES_SAMPLER"));
        } else if let Some(sampler) = env.take("OTEL_TRACES_SAMPLER") {
            options.sampling = sampling(&sampler, env)?;
        }
        options.spans_per_second = self.otlp_spans_per_second.unwrap_or(options.spans_per_second);
        ensure!(
            options.spans_per_second > 0,
            "--otlp-spans-per-second must be at least 1"
        );
        Ok(())
    }

    fn apply_resource(&self, options: &mut TraceOptions, env: &mut OtelVariables) -> anyhow::Result<()> {
        if let Some(Given { source, value }) = env.take("OTEL_RESOURCE_ATTRIBUTES") {
            options.resource = parse_pairs(value.split(',')).context(source)?;
        }
        let name = self
            .otlp_service_name
            .clone()
            .or(env.take("OTEL_SERVICE_NAME").map(|given| given.value));
        ensure!(name.as_deref() != Some(""), "--otlp-service-name must not be empty");
        options
            .resource
            .extend(name.map(|name| ("service.name".to_owned(), name)));
        Ok(())
    }

    fn apply_connection(self, options: &mut TraceOptions, env: &mut OtelVariables) -> anyhow::Result<()> {
        if let Some(Given { source, value }) = env.take_exporter("HEADERS") {
            options.headers = parse_headers(value.split(',')).context(source)?;
        }
        options.headers_file = self.otlp_headers_file;
        if let Some(given) = env.take_exporter("TIMEOUT") {
            let millis = given.value.parse::<u32>().ok().filter(|millis| *millis > 0);
            let millis = millis.ok_or_else(|| given.is_not("a positive number of milliseconds"))?;
            options.timeout = Duration::from_millis(millis.into());
        }
        let mut file = |flag: Option<PathBuf>, name| flag.or(env.take_exporter(name).map(|given| given.value.into()));
        options.ca = file(self.otlp_ca, "CERTIFICATE");
        let cert = file(self.otlp_cert, "CLIENT_CERTIFICATE");
        let key = file(self.otlp_key, "CLIENT_KEY");
        ensure!(
            cert.is_some() == key.is_some(),
            "a client certificate needs both --otlp-cert and --otlp-key"
        );
        options.identity = cert.zip(key);
        ensure!(
            options.endpoint.scheme() == "https" || (options.ca.is_none() && options.identity.is_none()),
            "--otlp-ca and --otlp-cert (or their OTEL_* variables) have no effect unless the endpoint is https://"
        );
        Ok(())
    }
}

impl OtelVariables {
    /// Reads the process's environment.
    pub fn of_process() -> Self {
        Self::new(std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string())))
    }

    /// Keeps the standard variables. An empty one counts as unset.
    fn new(all: impl Iterator<Item = (String, String)>) -> Self {
        let is_standard = |name: &str| STANDARD_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        Self(
            all.filter(|(name, value)| is_standard(name) && !value.trim().is_empty())
                .collect(),
        )
    }

    fn take(&mut self, name: &str) -> Option<Given> {
        self.0.remove_entry(name).map(|(source, value)| Given {
            source,
            value: value.trim().to_owned(),
        })
    }

    /// Takes a setting of the OTLP exporter. The variable for traces takes precedence over the one for all signals.
    fn take_exporter(&mut self, setting: &str) -> Option<Given> {
        let general = self.take(&format!("OTEL_EXPORTER_OTLP_{setting}"));
        self.take(&format!("OTEL_EXPORTER_OTLP_TRACES_{setting}")).or(general)
    }

    /// Returns a warning for each remaining variable, unless its value describes what the node does anyway.
    fn unsupported(self) -> impl Iterator<Item = String> {
        let is_satisfied = |name: &str, value: &str| match name {
            "OTEL_PROPAGATORS" => matches!(value, "tracecontext" | "tracecontext,baggage"),
            _ => value == "none",
        };
        let unsupported = self
            .0
            .into_iter()
            .filter(move |(name, value)| !is_satisfied(name, value));
        unsupported
            .map(|(name, _)| format!("{name} has no effect; see docs/operate/tracing.md for the supported variables"))
    }
}

impl std::fmt::Debug for OtelVariables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Given {
    fn is_not(&self, expected: &str) -> anyhow::Error {
        anyhow!("{} {:?} is not {expected}", self.source, self.value)
    }

    /// Reads a Boolean as OpenTelemetry specifies: any other value than `true` is false.
    fn is_true(&self, warnings: &mut Vec<String>) -> bool {
        let value = self.value.to_ascii_lowercase().parse::<bool>();
        warnings.extend(
            value
                .is_err()
                .then(|| format!("{}; assuming false", self.is_not("true or false"))),
        );
        value.unwrap_or(false)
    }
}

/// Returns the variable that turns tracing off, if one does.
fn turned_off_by(disabled: Option<Given>, exporters: Option<&Given>, warnings: &mut Vec<String>) -> Option<String> {
    if let Some(disabled) = disabled.filter(|disabled| disabled.is_true(warnings)) {
        return Some(disabled.source);
    }
    let Given { source, value } = exporters?;
    let names: Vec<String> = value.split(',').map(|name| name.trim().to_ascii_lowercase()).collect();
    for name in names.iter().filter(|name| !matches!(name.as_str(), "otlp" | "none")) {
        warnings.push(format!(
            "{source}: ignoring the exporter {name:?}; only otlp is supported"
        ));
    }
    (!names.iter().any(|name| name == "otlp")).then(|| source.clone())
}

/// Builds the collector's URL. No message quotes it, because it may hold a secret.
fn url(given: Option<Given>, protocol: Protocol, is_insecure: bool) -> anyhow::Result<Url> {
    // OTLP's default ports for gRPC and for HTTP.
    let port = if protocol == Protocol::Grpc { 4317 } else { 4318 };
    let Given { source, mut value } = given.unwrap_or_else(|| Given {
        source: String::new(),
        value: format!("http://localhost:{port}"),
    });
    // OpenTelemetry lets a variable name a gRPC endpoint without a scheme.
    if !value.contains("://") && protocol == Protocol::Grpc && source.starts_with("OTEL_") {
        value = format!("{}://{value}", if is_insecure { "http" } else { "https" });
    }
    let url = Url::parse(&value)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"));
    let mut url =
        url.with_context(|| format!("{source} is not a URL such as http://localhost:{port} or https://..."))?;
    ensure!(
        url.username().is_empty() && url.password().is_none(),
        "{source} must not contain credentials; put an authorization header in --otlp-headers-file"
    );
    match protocol {
        Protocol::Grpc if url.path() != "/" || url.query().is_some() => {
            bail!("{source} has a path, which gRPC cannot use; remove it, or set --otlp-protocol http/protobuf")
        }
        Protocol::HttpProtobuf if source != "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT" => {
            let base = url.path().trim_end_matches('/');
            let path = format!("{}{TRACES_PATH}", base.strip_suffix(TRACES_PATH).unwrap_or(base));
            url.set_path(&path);
        }
        _ => {}
    }
    Ok(url)
}

fn sampling(sampler: &Given, env: &mut OtelVariables) -> anyhow::Result<Sampling> {
    let name = sampler.value.to_ascii_lowercase();
    let root = name.strip_prefix("parentbased_");
    let ratio = match root.unwrap_or(&name) {
        "always_on" => 1.0,
        "always_off" => 0.0,
        "traceidratio" => match env.take("OTEL_TRACES_SAMPLER_ARG") {
            Some(given) => {
                let ratio = given
                    .value
                    .parse::<f64>()
                    .ok()
                    .filter(|ratio| (0.0..=1.0).contains(ratio));
                ratio.ok_or_else(|| given.is_not("a number between 0 and 1"))?
            }
            None => 1.0,
        },
        _ => return Err(sampler.is_not("always_on, always_off or traceidratio, with or without parentbased_")),
    };
    Ok(Sampling {
        ratio,
        is_parent_based: root.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        flags: TraceFlags,
    }

    /// Resolves a line of flags and `NAME=value` variables. `~` stands for `OTEL_EXPORTER_OTLP_`.
    fn resolve(line: &str) -> Result<(Option<TraceOptions>, Vec<String>), String> {
        let line = line.replace('~', "OTEL_EXPORTER_OTLP_");
        let (variables, flags): (Vec<_>, Vec<_>) = line.split_whitespace().partition(|word| word.starts_with("OTEL_"));
        let variables = variables.iter().filter_map(|word| word.split_once('='));
        let variables = OtelVariables::new(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let flags = Line::try_parse_from(["start"].into_iter().chain(flags))
            .map_err(|error| error.to_string())?
            .flags;
        let mut warnings = Vec::new();
        let options = flags
            .resolve(variables, &mut warnings)
            .map_err(|error| format!("{error:#}"))?;
        Ok((options, warnings))
    }

    fn options(line: &str) -> TraceOptions {
        resolve(line).expect(line).0.expect(line)
    }

    #[test]
    fn finds_the_collector() {
        for (line, expected) in [
            ("", None),
            ("OTEL_SERVICE_NAME=app ~ENDPOINT= ~PROTOCOL=http/json", None),
            ("OTEL_TRACES_EXPORTER=otlp", Some("http://localhost:4317/")),
            (
                "OTEL_TRACES_EXPORTER=otlp ~PROTOCOL=http/protobuf",
                Some("http://localhost:4318/v1/traces"),
            ),
            ("~ENDPOINT=a:1", Some("https://a:1/")),
            ("~ENDPOINT=a:1 ~TRACES_INSECURE=TRUE", Some("http://a:1/")),
            ("~ENDPOINT=http://a ~TRACES_ENDPOINT=http://b", Some("http://b/")),
            (
                "~TRACES_ENDPOINT=http://b --otlp-endpoint http://[::1]:2",
                Some("http://[::1]:2/"),
            ),
            (
                "~PROTOCOL=http/protobuf ~ENDPOINT=http://a/otlp/",
                Some("http://a/otlp/v1/traces"),
            ),
            (
                "~PROTOCOL=http/protobuf ~TRACES_ENDPOINT=http://a/spans",
                Some("http://a/spans"),
            ),
            (
                "--otlp-protocol http/protobuf --otlp-endpoint http://a/v1/traces",
                Some("http://a/v1/traces"),
            ),
            ("--otlp-endpoint http://a OTEL_SDK_DISABLED=true", None),
            ("~ENDPOINT=http://a OTEL_TRACES_EXPORTER=none", None),
        ] {
            let endpoint = resolve(line).expect(line).0.map(|options| options.endpoint.to_string());
            assert_eq!(endpoint.as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn reads_the_sampler() {
        for (line, ratio, is_parent_based) in [
            ("", 1.0, true),
            ("OTEL_TRACES_SAMPLER=always_off", 0.0, false),
            ("OTEL_TRACES_SAMPLER=parentbased_always_off", 0.0, true),
            (
                "OTEL_TRACES_SAMPLER=traceidratio OTEL_TRACES_SAMPLER_ARG=0.25",
                0.25,
                false,
            ),
            ("OTEL_TRACES_SAMPLER=always_off --otlp-sample-ratio 0.5", 0.5, true),
        ] {
            let sampling = options(&format!("~ENDPOINT=http://a {line}")).sampling;
            assert_eq!(sampling, Sampling { ratio, is_parent_based }, "{line}");
        }
    }

    #[test]
    fn decodes_headers_and_attributes_and_hides_secrets() {
        let options = options(
            "~PROTOCOL=http/protobuf ~ENDPOINT=http://a/?key=s3cret ~HEADERS=Authorization=Basic%20s3cret==,b=1, \
             OTEL_RESOURCE_ATTRIBUTES=service.name=x,team=a%2Cb OTEL_SERVICE_NAME=y ~TIMEOUT=1500",
        );
        assert_eq!(options.headers["authorization"], "Basic s3cret==");
        let resource: Vec<String> = options
            .resource
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        assert_eq!(resource, ["service.name=x", "team=a,b", "service.name=y"]);
        assert_eq!(options.timeout, Duration::from_millis(1_500));
        assert!(!format!("{options:?}").contains("s3cret"));
    }

    #[test]
    fn rejects_invalid_settings_without_quoting_secrets() {
        for (line, expected) in [
            ("--otlp-sample-ratio 0.5", "without --otlp-endpoint"),
            ("--otlp-endpoint a:4317", "is not a URL such as"),
            ("--otlp-endpoint http://me:s3cret@a", "must not contain credentials"),
            ("--otlp-endpoint http://a/v1/traces", "--otlp-protocol http/protobuf"),
            (
                "--otlp-endpoint http://a --otlp-sample-ratio NaN",
                "not between 0 and 1",
            ),
            ("--otlp-endpoint http://a --otlp-spans-per-second 0", "at least 1"),
            (
                "--otlp-endpoint http://a --otlp-ca ca.crt",
                "unless the endpoint is https",
            ),
            ("--otlp-endpoint https://a ~CLIENT_KEY=a.key", "needs both"),
            ("~ENDPOINT=http://a ~PROTOCOL=http/json", "not grpc or http/protobuf"),
            ("~ENDPOINT=http://a ~TIMEOUT=10s", "number of milliseconds"),
            ("~ENDPOINT=http://a ~HEADERS=a=1,s3cret", "entry 2 is not NAME=VALUE"),
            ("~ENDPOINT=http://a ~HEADERS=a=s3cret%0A", "not printable ASCII"),
            (
                "~ENDPOINT=http://a OTEL_TRACES_SAMPLER=jaeger_remote",
                "is not always_on",
            ),
            (
                "~ENDPOINT=http://a OTEL_TRACES_SAMPLER=traceidratio OTEL_TRACES_SAMPLER_ARG=5",
                "between 0 and 1",
            ),
        ] {
            let error = resolve(line).expect_err(line);
            assert!(error.contains(expected) && !error.contains("s3cret"), "{line}: {error}");
        }
    }

    #[test]
    fn warns_about_settings_without_effect() {
        for (line, expected) in [
            (
                "~COMPRESSION=gzip",
                Some("OTEL_EXPORTER_OTLP_COMPRESSION has no effect"),
            ),
            ("OTEL_PROPAGATORS=b3", Some("OTEL_PROPAGATORS has no effect")),
            (
                "OTEL_TRACES_SAMPLER_ARG=0.1",
                Some("OTEL_TRACES_SAMPLER_ARG has no effect"),
            ),
            ("OTEL_TRACES_EXPORTER=console,otlp", Some("only otlp is supported")),
            ("OTEL_SDK_DISABLED=1", Some("assuming false")),
            ("OTEL_SDK_DISABLED=true", Some("ignoring --otlp-endpoint")),
            (
                "OTEL_COLLECTOR_PORT=tcp://a:1 OTEL_METRICS_EXPORTER=none OTEL_PROPAGATORS=tracecontext",
                None,
            ),
        ] {
            let (_, warnings) = resolve(&format!("--otlp-endpoint http://a {line}")).expect(line);
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{line}: {warnings:?}");
            assert!(
                warnings.concat().contains(expected.unwrap_or_default()),
                "{line}: {warnings:?}"
            );
        }
    }
}
