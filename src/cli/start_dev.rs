//! `bristlecone start-dev` and `server start-dev`: a single-node server that accepts the flags of Temporal's
//! development server.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use bristlecone_api::console::ConsoleOptions;
use bristlecone_base::stdio::{self, Urgency};
use bristlecone_config::{self as config, Setting};
use bristlecone_node::server::ServerInfo;
use bristlecone_node::server::archival_flags::ArchivalFlags;
use bristlecone_node::server::console_flags::{ConsoleFlags, parse_ip};
use bristlecone_node::server::namespace_flags::{SAMPLE_ATTRIBUTES, search_attribute};
use bristlecone_node::server::settings::LogFormat;
use bristlecone_node::server::tls_flags::TlsFlags;
use bristlecone_node::server::trace_flags::{OtelVariables, TraceFlags};
use bristlecone_node::{NodeConfig, RequestedNamespace, Role, TestService};
use clap::CommandFactory;

use super::logging;
use super::signals::Signals;
use super::{Cli, Outcome, environment, serve};

/// The prefixes of the flags that protect the server.
const SECURITY_PREFIXES: [&str; 4] = ["--tls", "--auth", "--admin", "--archival"];

/// How far the console's default port is above the API's, as in Temporal.
const UI_PORT_OFFSET: u16 = 1_000;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Persist data in this directory, which can later become node 1 of a cluster [default: in memory, lost on exit].
    #[arg(long, short = 'f', value_name = "DIR")]
    db_filename: Option<PathBuf>,
    /// Create this namespace at startup, in addition to `default`. May be repeated.
    #[arg(long, short, value_name = "NAME")]
    namespace: Vec<String>,
    /// Port for the gRPC API.
    #[arg(long, short, default_value_t = 7233)]
    port: u16,
    /// Port for the JSON API and the Nexus routes. Port 0 selects a free port [default: disabled].
    #[arg(long, env = "BRISTLECONE_HTTP_PORT", value_name = "PORT")]
    http_port: Option<u16>,
    /// HTTP port for Prometheus metrics (/metrics) and the liveness and readiness probes (/healthz, /readyz).
    #[arg(long, env = "BRISTLECONE_METRICS_PORT", value_name = "PORT")]
    metrics_port: Option<u16>,
    /// Port for the web console. Port 0 selects a free port [default: --port plus 1000, or a free one if that is busy].
    #[arg(long, env = "BRISTLECONE_UI_PORT", value_name = "PORT")]
    ui_port: Option<u16>,
    /// Do not serve the web console.
    #[arg(long, env = "BRISTLECONE_HEADLESS")]
    headless: bool,
    /// IP address to listen on.
    #[arg(long, default_value = "127.0.0.1", value_parser = parse_ip)]
    ip: IpAddr,
    /// IP address for the web console [default: --ip].
    #[arg(long, env = "BRISTLECONE_UI_IP", value_name = "IP", value_parser = parse_ip)]
    ui_ip: Option<IpAddr>,
    /// URL path prefix of the web console, such as /temporal behind a proxy [default: /].
    #[arg(long, env = "BRISTLECONE_UI_PUBLIC_PATH", value_name = "PATH")]
    ui_public_path: Option<String>,
    /// Ignored: the web console is built in.
    #[arg(long, value_name = "PATH", hide = true)]
    ui_asset_path: Option<String>,
    /// URL of the codec server with which the web console decodes and encodes payloads.
    #[arg(long, env = "BRISTLECONE_UI_CODEC_ENDPOINT", value_name = "URL")]
    ui_codec_endpoint: Option<String>,
    /// What browsers send to the codec server to identify the user: cookies, token, or both [default: nothing].
    #[arg(long, env = "BRISTLECONE_UI_CODEC_AUTH", value_name = "METHOD,...")]
    ui_codec_auth: Option<String>,
    /// Ignored: Bristlecone does not use SQLite.
    #[arg(long, value_name = "PRAGMA=VALUE", hide = true)]
    sqlite_pragma: Vec<String>,
    /// Set a dynamic configuration key. Unsupported keys are logged and ignored. May be repeated.
    #[arg(long, value_name = "KEY=JSON")]
    dynamic_config_value: Vec<Setting>,
    /// Register a search attribute. TYPE is Text, Keyword, Int, Double, Bool, Datetime or KeywordList. May be repeated.
    #[arg(long, value_name = "NAME=TYPE", value_parser = search_attribute)]
    search_attribute: Vec<(String, i32)>,
    /// TOML file with the JWT issuers to trust and the roles of client certificates. Turns authorization on.
    #[arg(long, env = "BRISTLECONE_AUTH_CONFIG", value_name = "FILE")]
    auth_config: Option<PathBuf>,
    /// File with keys that have the cluster's admin role, one per line. Turns authorization on.
    #[arg(long, env = "BRISTLECONE_ADMIN_KEY_FILE", value_name = "FILE")]
    admin_key_file: Option<PathBuf>,
    /// Archival URI for namespaces that do not set their own [default: the directory bristlecone-archive next to
    /// --db-filename, or a temporary directory].
    // It has no variable, so that a test server never writes to a real cluster's archive.
    #[arg(long, value_name = "URI")]
    archival_uri: Option<String>,
    /// URIs at or below which namespaces may archive, in addition to --archival-uri [default: any directory, if the
    /// server has no authorization and listens only on loopback].
    #[arg(
        long,
        env = "BRISTLECONE_ARCHIVAL_ALLOW",
        value_delimiter = ',',
        value_name = "PREFIX,..."
    )]
    archival_allow: Vec<String>,
    /// Skip time whenever all workflows are idle, without waiting for an SDK's test environment to unlock the clock.
    #[arg(long, conflicts_with = "db_filename")]
    enable_time_skipping: bool,
    /// Log level: debug, info, warn, error, never, or levels per module such as `warn,bristlecone_raft=debug`.
    #[arg(long, env = "BRISTLECONE_LOG_LEVEL", default_value = "warn", value_name = "LEVEL")]
    log_level: String,
    /// Log format.
    #[arg(
        long,
        env = "BRISTLECONE_LOG_FORMAT",
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    log_format: LogFormat,
    /// Print the effective configuration at startup.
    #[arg(long)]
    log_config: bool,
    #[command(flatten)]
    tls: TlsFlags,
    #[command(flatten)]
    trace: TraceFlags,
    /// Serve the metrics port without TLS or authorization.
    #[arg(long, env = "BRISTLECONE_METRICS_INSECURE")]
    metrics_insecure: bool,
    /// Allow listening on a non-loopback address without TLS or authorization. If they are configured, they still
    /// apply.
    #[arg(long, env = "BRISTLECONE_INSECURE")]
    insecure: bool,
}

pub(super) fn run(args: Args) -> anyhow::Result<Outcome> {
    let runtime = serve::runtime()?;
    let signals = Signals::install(&runtime)?;
    logging::init(&args.log_level, args.log_format)?;
    environment::log_service_links::<Args>();
    if args.ui_asset_path.is_some() {
        stdio::report("ignoring --ui-asset-path: the web console is built in, and cannot load another UI's files");
    }
    let log_config = args.log_config;
    let config = config(args)?;
    if log_config {
        print(&format!("{config:#?}\n"));
    }
    let scheme = if config.tls.is_some() && !config.metrics_insecure {
        "https"
    } else {
        "http"
    };
    let metrics = config.metrics_listen.map(|address| format!("{scheme}://{address}"));
    let data_dir = config.data_dir.clone();
    let has_tls = config.tls.is_some();
    let console = config.console.clone();
    let greet = move |info: &ServerInfo| {
        let ui = console
            .zip(info.console_address)
            .map(|(console, address)| ui_line(&console, address, has_tls));
        print(&banner(info, has_tls, ui, metrics, data_dir.as_deref()));
    };
    serve::finish(runtime, serve::node(config, &signals, greet))
}

/// Prints to standard output without blocking.
fn print(text: &str) {
    stdio::stdout().push(text.as_bytes(), Urgency::Normal);
}

fn config(args: Args) -> anyhow::Result<NodeConfig> {
    let listen = SocketAddr::new(args.ip, args.port);
    let console = console(&args)?;
    if let Some(path) = args.db_filename.as_deref().filter(|path| path.is_file()) {
        bail!("{} is a file, but --db-filename must be a directory", path.display());
    }
    let mut namespaces: Vec<RequestedNamespace> = Vec::new();
    for name in std::iter::once("default".to_string()).chain(args.namespace) {
        if namespaces.iter().all(|namespace| namespace.name != name) {
            let search_attributes = args.search_attribute.clone();
            namespaces.push(RequestedNamespace {
                name,
                retention: None,
                search_attributes,
            });
        }
    }
    // A persistent node may grow into a cluster. An in-memory node needs only one shard.
    let role = match args.db_filename {
        Some(_) => Role::Bootstrap {
            shards: 3,
            replication_factor: 3,
        },
        None => Role::Bootstrap {
            shards: 1,
            replication_factor: 1,
        },
    };
    // A shard's time never goes back, so skipping time would leave persistent data in the future. Only an in-memory
    // server therefore gets the test service, which skips time.
    let clock = if args.enable_time_skipping {
        TestService::Unlocked
    } else {
        TestService::Locked
    };
    let mut config = NodeConfig {
        test_service: args.db_filename.is_none().then_some(clock),
        data_dir: args.db_filename,
        role,
        namespaces,
        http_listen: args.http_port.map(|port| SocketAddr::new(args.ip, port)),
        console,
        metrics_listen: args.metrics_port.map(|port| SocketAddr::new(args.ip, port)),
        metrics_insecure: args.metrics_insecure,
        tls: args.tls.into_options()?,
        tracing: args.trace.into_options(OtelVariables::of_process())?,
        insecure: args.insecure,
        ..NodeConfig::development(listen)
    };
    config.auth.config = args.auth_config;
    config.auth.admin_key_file = args.admin_key_file;
    let archival = ArchivalFlags {
        uri: args.archival_uri,
        allow: args.archival_allow,
        ..ArchivalFlags::default()
    };
    config.archival = archival.into_options(config.data_dir.as_deref())?;
    config.archival.allows_any_directory =
        config.archival.allowed.is_empty() && args.ip.is_loopback() && !config.auth.is_enabled();
    if let Some(address) = config.http_listen.filter(|address| address.port() != 0) {
        config.settings.core.nexus.callback_template = callback_template(address, config.tls.is_some());
    }
    // Allow requests to set time skipping for a single workflow or schedule, because Python's test environment for time
    // skipping passes no settings. This is separate from the test service above, which skips the whole server's time.
    config.settings.core.time_skipping_enabled = true;
    config.settings.core.schedule_time_skipping_enabled = true;
    config::apply(&mut config.settings, &args.dynamic_config_value)?;
    for namespace in &config.namespaces {
        namespace
            .validate(&config.settings)
            .with_context(|| format!("namespace {:?}", namespace.name))?;
    }
    config.check_exposure()?;
    Ok(config)
}

fn console(args: &Args) -> anyhow::Result<Option<ConsoleOptions>> {
    if args.headless {
        ensure!(
            args.ui_port.is_none(),
            "--headless and --ui-port cannot be used together"
        );
        return Ok(None);
    }
    // Port 0 selects a free port.
    let default = if args.port == 0 {
        0
    } else {
        args.port.checked_add(UI_PORT_OFFSET).unwrap_or(0)
    };
    let public_path = args.ui_public_path.clone();
    let codec_endpoint = args.ui_codec_endpoint.clone();
    let port = args.ui_port.or(Some(default));
    let codec_auth = args.ui_codec_auth.clone();
    let flags = ConsoleFlags {
        port,
        ip: args.ui_ip,
        public_path,
        codec_endpoint,
        codec_auth,
    };
    let mut console = flags.into_options(args.ip)?;
    if let Some(console) = &mut console {
        console.may_use_free_port = args.ui_port.is_none();
    }
    Ok(console)
}

/// Returns the URL at which Nexus handlers on this host reach the HTTP port.
fn callback_template(mut address: SocketAddr, has_tls: bool) -> String {
    if address.ip().is_unspecified() {
        address.set_ip(IpAddr::from([127, 0, 0, 1]));
    }
    let scheme = if has_tls { "https" } else { "http" };
    format!("{scheme}://{address}/namespaces/{{{{.NamespaceName}}}}/nexus/callback")
}

/// Returns the banner's line for a console that is bound to `address`. If the console had to use another port than the
/// default, the line says why.
fn ui_line(console: &ConsoleOptions, address: SocketAddr, has_tls: bool) -> String {
    let note = match console.listen.port() {
        wanted if wanted == address.port() || !console.may_use_free_port => String::new(),
        0 => " (a free port; choose one with --ui-port)".to_string(),
        wanted => format!(" (port {wanted} is in use)"),
    };
    format!("UI:       {}{note}\n", console.url(address, has_tls))
}

fn banner(
    info: &ServerInfo,
    has_tls: bool,
    ui: Option<String>,
    metrics: Option<String>,
    data_dir: Option<&Path>,
) -> String {
    let data = data_dir.map_or("in memory (use -f DIR to persist it)".to_string(), |dir| {
        dir.display().to_string()
    });
    let metrics = metrics.map_or(String::new(), |url| format!("Metrics:  {url}/metrics\n"));
    let scheme = if has_tls { "https" } else { "http" };
    let http = info
        .http_address
        .map_or(String::new(), |address| format!("HTTP:     {scheme}://{address}\n"));
    let version = bristlecone_node::VERSION;
    let api = &info.api_address;
    let ui = ui.unwrap_or_default();
    let notice = super::version::quick_build_notice().map_or(String::new(), |notice| format!("{notice}\n"));
    format!("Bristlecone {version}\n{notice}\nServer:   {api}\n{ui}{http}{metrics}Data:     {data}\n")
}

/// Runs `bristlecone PORT [FLAGS]` as `start-dev`. Time-skipping test environments launch their server that way. They
/// run many at once, so the console opens no port unless a flag asks for it.
pub(super) fn as_test_server(mut argv: Vec<OsString>) -> Vec<OsString> {
    if argv
        .get(1)
        .and_then(|word| word.to_str())
        .is_some_and(|word| word.parse::<u16>().is_ok())
    {
        let attributes = SAMPLE_ATTRIBUTES
            .into_iter()
            .flat_map(|attribute| ["--search-attribute", attribute]);
        let names_console = |word: &OsString| word == "--headless" || word.to_string_lossy().starts_with("--ui-");
        let headless = (!argv.iter().any(names_console)).then_some("--headless");
        let words = ["start-dev"]
            .into_iter()
            .chain(headless)
            .chain(attributes)
            .chain(["--port"]);
        argv.splice(1..1, words.map(OsString::from));
    }
    argv
}

/// Removes unknown `start-dev` flags with a warning, so that the test environments of newer SDKs can still start the
/// server. An argument that follows an unknown flag is treated as its value.
pub(super) fn drop_unknown(argv: Vec<OsString>) -> Vec<OsString> {
    let begins = |at: usize, word: &str| argv.get(at).is_some_and(|given| given == word);
    let first = match (begins(1, "start-dev"), begins(1, "server") && begins(2, "start-dev")) {
        (true, _) => 2,
        (_, true) => 3,
        _ => return argv,
    };
    let command = Cli::command();
    let known = command.find_subcommand("start-dev").expect("start-dev is a subcommand");
    let mut kept = argv.get(..first).unwrap_or_default().to_vec();
    let mut rest = argv.into_iter().skip(first).peekable();
    while let Some(word) = rest.next() {
        let text = word.to_string_lossy().into_owned();
        match find(known, &text) {
            Some(flag) => {
                kept.push(word);
                let takes_value = flag.get_action().takes_values();
                let has_value = if text.starts_with("--") {
                    text.contains('=')
                } else {
                    text.len() > 2
                };
                if takes_value && !has_value {
                    kept.extend(rest.next());
                }
            }
            // Ignoring a misspelled flag of this kind would leave the server less protected than intended. So keep it,
            // and let clap reject it.
            None if SECURITY_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) => kept.push(word),
            None if matches!(text.as_str(), "--help" | "-h") => kept.push(word),
            None => {
                let warning = format!("bristlecone: ignoring unknown start-dev argument {text}\n");
                stdio::stderr().push(warning.as_bytes(), Urgency::Normal);
                if text.starts_with('-') && !text.contains('=') {
                    rest.next_if(|next| !next.to_string_lossy().starts_with('-'));
                }
            }
        }
    }
    kept
}

/// Finds the flag for an argument such as `--port`, `--port=1`, `-p` or `-p1`.
fn find<'a>(command: &'a clap::Command, word: &str) -> Option<&'a clap::Arg> {
    let long = word
        .strip_prefix("--")
        .map(|name| name.split_once('=').map_or(name, |(name, _)| name));
    let short = word.strip_prefix('-').and_then(|name| name.chars().next());
    command.get_arguments().find(|arg| match long {
        Some(name) => arg.get_long() == Some(name),
        None => short.is_some() && arg.get_short() == short,
    })
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::enums::v1::IndexedValueType;

    use clap::Parser;

    use super::*;

    fn parse(argv: &str) -> anyhow::Result<NodeConfig> {
        let argv = std::iter::once("bristlecone")
            .chain(argv.split_whitespace())
            .map(OsString::from)
            .collect();
        match Cli::try_parse_from(drop_unknown(as_test_server(argv)))?.command {
            super::super::Command::StartDev(args)
            | super::super::Command::Server(super::super::Server::StartDev(args)) => config(args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn accepts_the_flags_of_sdk_test_environments() {
        let config = parse(
            "server start-dev --port 4711 --namespace default --ip 127.0.0.1 --log-format json --log-level warn \
             --dynamic-config-value frontend.enableServerVersionCheck=false --dynamic-config-value limit.maxIDLength=9 \
             --search-attribute Color=Keyword --headless --brand-new-flag value --another=x --last",
        );
        let config = config.expect("everything is known or ignored");
        assert_eq!(config.listen.to_string(), "127.0.0.1:4711");
        let search_attributes = vec![("Color".to_string(), i32::from(IndexedValueType::Keyword))];
        assert_eq!(
            config.namespaces,
            [RequestedNamespace {
                search_attributes,
                ..RequestedNamespace::named("default")
            }]
        );
        assert_eq!(config.settings.core.id_bytes_max, 9);
        assert_eq!(config.data_dir, None);
    }

    #[test]
    fn only_an_in_memory_server_has_the_test_service() {
        let config = parse("4711").expect("a port is enough");
        assert_eq!(
            (config.listen.port(), config.test_service),
            (4711, Some(TestService::Locked))
        );
        assert_eq!(config.namespaces[0].search_attributes.len(), SAMPLE_ATTRIBUTES.len());
        assert_eq!(
            parse("4711 --enable-time-skipping").expect("known").test_service,
            Some(TestService::Unlocked)
        );
        assert_eq!(parse("start-dev -f /nowhere/dev").expect("known").test_service, None);
        assert!(parse("start-dev -f /nowhere/dev --enable-time-skipping").is_err());
    }

    #[test]
    fn the_console_is_on_by_default_except_in_a_test_server() {
        let console = |argv: &str| {
            parse(argv)
                .expect(argv)
                .console
                .map(|ui| (ui.listen.port(), ui.may_use_free_port))
        };
        assert_eq!(console("start-dev"), Some((8233, true)));
        assert_eq!(
            [console("start-dev -p 0"), console("start-dev -p 65000")],
            [Some((0, true)); 2]
        );
        assert_eq!(
            [console("start-dev --ui-port 80"), console("4711 --ui-port 80")],
            [Some((80, false)); 2]
        );
        assert_eq!([console("start-dev --headless"), console("4711")], [None; 2]);
        assert!(parse("start-dev --ui-ip 0.0.0.0").is_err());
    }

    #[test]
    fn the_flags_that_it_shares_with_start_read_the_same_variables() {
        let root = Cli::command();
        let start = root.find_subcommand("start").expect("start is a subcommand");
        let start_dev = root.find_subcommand("start-dev").expect("start-dev is a subcommand");
        let mut different = Vec::new();
        for arg in start_dev.get_arguments() {
            let shared = start.get_arguments().find(|other| other.get_long() == arg.get_long());
            if shared.is_some_and(|other| other.get_env() != arg.get_env()) {
                different.push(arg.get_id().as_str());
            }
        }
        assert_eq!(different, ["archival_uri"]);
    }

    #[test]
    fn short_flags_keep_their_values() {
        let config = parse("start-dev -n one -n=two -p99 -x y -f /nowhere/dev").expect("known");
        assert_eq!(
            config.namespaces,
            ["default", "one", "two"].map(RequestedNamespace::named)
        );
        assert_eq!(config.listen.port(), 99);
        assert_eq!(config.data_dir.as_deref(), Some(Path::new("/nowhere/dev")));
        assert_eq!(
            config.role,
            Role::Bootstrap {
                shards: 3,
                replication_factor: 3
            }
        );
    }

    #[test]
    fn rejects_insecure_and_invalid_flags() {
        assert!(parse("start-dev --ip 0.0.0.0").is_err());
        assert!(parse("start-dev --ip 0.0.0.0 --insecure").is_ok());
        assert!(parse("start-dev --tls-certificate server.crt").is_err());
        assert!(parse("start-dev --headless --ui-port 1").is_err());
        assert!(parse("start-dev --search-attribute Color=Colour").is_err());
    }

    #[test]
    fn rejects_namespaces_and_attributes_that_the_api_would() {
        let long = "n".repeat(1001);
        let ints = |names: [&str; 4]| names.map(|name| format!("--search-attribute {name}=Int")).join(" ");
        for (flags, expected) in [
            ("--namespace=".to_string(), "Namespace not set"),
            (format!("--namespace {long}"), "Namespace length exceeds limit"),
            ("--search-attribute WorkflowId=Keyword".to_string(), "is reserved"),
            (format!("--search-attribute {long}=Keyword"), "name of 1001 bytes"),
            (ints(["A", "B", "C", "D"]), "only 3 search attributes"),
        ] {
            let error = parse(&format!("start-dev {flags}")).expect_err(expected);
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
        assert!(parse(&format!("start-dev {}", ints(["A", "B", "C", "A"]))).is_ok());
    }

    #[test]
    fn keeps_unknown_flags_of_other_commands() {
        let argv: Vec<OsString> = ["bristlecone", "cluster", "status", "--nonsense"]
            .map(OsString::from)
            .to_vec();
        assert_eq!(drop_unknown(argv.clone()), argv);
    }
}
