//! Creates the files of `start --secrets-dir`, and packs them for a new node.
//!
//! # Contract
//! The CA, the admin key and the join token are created once, and are never replaced. Nodes may share the directory
//! and start at the same time. A complete directory may be read-only. The node's own certificate is issued again at
//! every start, so it follows changes of the node's names, and also long before it expires.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bristlecone_base::config_file::read_file;
use bristlecone_base::tls::reload::Files;
use bristlecone_base::tls::{CertificateInfo, unix_now};
use bristlecone_node::config::{ADMIN_KEY_FILE, JOIN_TOKEN_FILE};
use bristlecone_node::server::secrets_dir::SecretsPlan;
use bristlecone_proto::record::Protections;
use bristlecone_storage::vfs::{RealVfs, Vfs};

use super::SERVER_CA;
use super::authority::Authority;
use super::init::random_secret;
use super::write::{NewFile, replace_generated, write_all};

/// The CA's certificate, which every client needs.
pub(crate) const CA_FILE: &str = "ca.crt";
const CA_KEY_FILE: &str = "ca.key";
/// The files that all nodes of a cluster have in common. The CA's certificate is written after its key.
const SHARED_FILES: [&str; 4] = [CA_KEY_FILE, CA_FILE, ADMIN_KEY_FILE, JOIN_TOKEN_FILE];
/// Apple's systems reject a server certificate that lasts for more than 825 days.
const CERTIFICATE_TTL_SECONDS: u64 = 820 * 86_400;
/// A running node renews its certificate at this age.
const RENEWAL_AGE_SECONDS: i64 = CERTIFICATE_TTL_SECONDS as i64 / 3;
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RENEWAL_RETRY_PAUSE: Duration = Duration::from_secs(3_600);

/// The contents of [`SHARED_FILES`], by name.
type Secrets = BTreeMap<String, String>;

/// Creates the missing files, and issues the node's certificate for `hosts`.
///
/// # Errors
/// A file cannot be read or written, or `--shared-secrets` is invalid or belongs to another CA.
pub(crate) fn prepare(plan: &SecretsPlan, hosts: &[String]) -> anyhow::Result<()> {
    let dir = &plan.dir;
    let shared = plan.shared.as_deref().map(unpack).transpose()?;
    let created = create_missing(dir, shared.as_ref())?;
    if let Some(certificate) = &plan.certificate {
        let issued = issue(dir, hosts)?;
        match replace_generated(certificate, &issued) {
            // A node must be able to restart on a full disk.
            Err(error) if certificate.exists() => tracing::warn!("keeping the old certificate: {error:#}"),
            written => written?,
        }
    }

    if !created.is_empty() && shared.is_none() {
        tracing::warn!(
            "created {} in {}; keep a copy of that directory, because backups do not include it",
            created.join(", "),
            dir.display()
        );
    }
    if plan.certificate.is_some() {
        tracing::info!(
            ca = %dir.join(CA_FILE).display(),
            hosts = hosts.join(","),
            "clients must connect with TLS, and trust this CA; --tls-hosts adds names to the certificate"
        );
    }
    tracing::info!(
        admin_key = %dir.join(ADMIN_KEY_FILE).display(),
        "clients need an API key: use the admin key, or `bristlecone auth key create`"
    );
    Ok(())
}

/// Starts a thread that renews the node's certificate until the process ends. The node reloads the file by itself.
///
/// # Errors
/// The thread cannot be created.
pub(crate) fn keep_renewing(dir: PathBuf, certificate: PathBuf, hosts: Vec<String>) -> anyhow::Result<()> {
    let renew = move || {
        loop {
            thread::sleep(RENEWAL_CHECK_INTERVAL);
            if let Err(error) = renew_if_due(&dir, &certificate, &hosts, unix_now()) {
                tracing::warn!("cannot renew the node's certificate; will retry: {error:#}");
                thread::sleep(RENEWAL_RETRY_PAUSE);
            }
        }
    };
    let spawned = thread::Builder::new().name("cert-renewal".into()).spawn(renew);
    spawned.map(drop).context("cannot start the renewal of the certificate")
}

/// Renames the secrets directory if it has another CA than `--shared-secrets`, so that [`prepare`] can store those.
///
/// # Errors
/// `--shared-secrets` is invalid, or the directory cannot be renamed.
pub(crate) fn set_aside_if_foreign(plan: &SecretsPlan) -> anyhow::Result<()> {
    let Some(shared) = plan.shared.as_deref().map(unpack).transpose()? else {
        return Ok(());
    };
    let Ok(ca) = read(&plan.dir.join(CA_FILE)) else {
        return Ok(());
    };
    if shared.get(CA_FILE) == Some(&ca) {
        return Ok(());
    }

    let aside = plan.dir.with_extension(format!("unused-{}", unix_now()));
    std::fs::rename(&plan.dir, &aside).with_context(|| format!("cannot rename {}", plan.dir.display()))?;
    tracing::warn!(
        "moved {} to {}, because this node has no data and the invitation has other secrets",
        plan.dir.display(),
        aside.display()
    );
    Ok(())
}

/// Checks that a node which last started with a secrets directory has not lost the files that it must not replace.
///
/// A new CA would lock out all clients. The secrets of an invitation may be out of date, so they could bring back an
/// admin key that has been revoked.
///
/// # Errors
/// The CA is missing, or a missing file would be taken from `--shared-secrets`. Or the directory cannot be read.
pub(crate) fn check_not_lost(plan: &SecretsPlan, previous: &Protections) -> anyhow::Result<()> {
    let Some(previous_dir) = &previous.secrets_dir else {
        return Ok(());
    };
    let missing = list_missing(&plan.dir)?;
    let is_lost = match plan.shared {
        Some(_) => !missing.is_empty(),
        None => missing.contains(&CA_FILE),
    };
    ensure!(
        !is_lost,
        "{} does not have {}, but this node last started with the secrets in {previous_dir}. Correct --secrets-dir, \
         or restore the files from your copy or from another node. If they are lost, create new ones in an empty \
         directory with `bristlecone cert init --dir DIR`, and give them to all nodes and clients",
        plan.dir.display(),
        missing.join(", ")
    );
    Ok(())
}

/// Checks that [`prepare`] would accept the existing files. Changes nothing.
///
/// # Errors
/// As for [`prepare`], except that nothing is written.
pub(crate) fn check(plan: &SecretsPlan) -> anyhow::Result<()> {
    let shared = plan.shared.as_deref().map(unpack).transpose()?;
    let missing = find_missing(&plan.dir, shared.as_ref())?;
    if plan.certificate.is_some() && !missing.contains(&CA_KEY_FILE) {
        Authority::load(&plan.dir, SERVER_CA)?;
    }
    Ok(())
}

/// Returns the value of `--shared-secrets` that gives a new node the secrets in `dir`.
///
/// # Errors
/// A file cannot be read.
pub(crate) fn pack(dir: &Path, read: impl Fn(&Path) -> anyhow::Result<String>) -> anyhow::Result<String> {
    let mut secrets = Secrets::new();
    for name in SHARED_FILES {
        secrets.insert(name.to_string(), read(&dir.join(name))?);
    }
    Ok(URL_SAFE_NO_PAD.encode(serde_json::to_vec(&secrets)?))
}

fn unpack(text: &str) -> anyhow::Result<Secrets> {
    // The decoders' errors are dropped, because they may quote a secret.
    let json = URL_SAFE_NO_PAD.decode(text.trim()).ok();
    match json.and_then(|json| serde_json::from_slice::<Secrets>(&json).ok()) {
        Some(secrets) if SHARED_FILES.iter().all(|name| secrets.contains_key(*name)) => Ok(secrets),
        Some(_) | None => bail!("--shared-secrets is invalid; copy the whole line from `bristlecone cluster invite`"),
    }
}

/// Returns the names of the files that it has created.
fn create_missing(dir: &Path, shared: Option<&Secrets>) -> anyhow::Result<Vec<&'static str>> {
    RealVfs
        .create_dir_all(dir)
        .with_context(|| format!("cannot create {}", dir.display()))?;
    // Locking the directory itself needs no permission to write.
    let lock = File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
    match lock.lock() {
        Ok(()) => {}
        // NFS locks only what is open for writing. Nodes must then not create their secrets at the same moment.
        Err(error) => tracing::debug!(%error, "cannot lock the secrets directory"),
    }

    let missing = find_missing(dir, shared)?;
    if missing.is_empty() {
        return Ok(missing);
    }

    let secrets = match shared {
        Some(secrets) => secrets.clone(),
        None => generate()?,
    };
    let mut files = Vec::new();
    for name in &missing {
        let text = secrets
            .get(*name)
            .with_context(|| format!("the secrets have no {name}"))?;
        files.push(match *name {
            CA_FILE => NewFile::public(dir.join(name), text),
            _ => NewFile::secret(dir.join(name), text),
        });
    }
    write_all(&files, true)?;
    Ok(missing)
}

/// Returns the names of the files to create, and fails if only half of the CA is left.
fn find_missing(dir: &Path, shared: Option<&Secrets>) -> anyhow::Result<Vec<&'static str>> {
    let mut missing = list_missing(dir)?;
    if missing.contains(&CA_FILE) {
        // A key without a certificate is left from an interrupted start. No client can have trusted it.
        if !missing.contains(&CA_KEY_FILE) {
            ensure!(
                missing.contains(&ADMIN_KEY_FILE),
                "{} is missing; put it back, or delete {CA_KEY_FILE} too, and give all clients the new CA",
                dir.join(CA_FILE).display()
            );
            missing.insert(0, CA_KEY_FILE);
        }
    } else {
        check_ca(dir, &missing, shared)?;
    }
    Ok(missing)
}

fn list_missing(dir: &Path) -> anyhow::Result<Vec<&'static str>> {
    let mut missing = Vec::new();
    for name in SHARED_FILES {
        let path = dir.join(name);
        match path.symlink_metadata() {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => missing.push(name),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }
    Ok(missing)
}

/// Checks that the CA in `dir` is the one in `shared`, and that its key exists or can be taken from there.
fn check_ca(dir: &Path, missing: &[&str], shared: Option<&Secrets>) -> anyhow::Result<()> {
    let Some(shared) = shared else {
        ensure!(
            !missing.contains(&CA_KEY_FILE),
            "{} is missing, so the node cannot issue its certificate; put it back, or use --tls-dir instead of \
             --secrets-dir",
            dir.join(CA_KEY_FILE).display()
        );
        return Ok(());
    };
    ensure!(
        shared.get(CA_FILE) == Some(&read(&dir.join(CA_FILE))?),
        "{} has another CA than --shared-secrets. If you have replaced the CA, remove --shared-secrets. Otherwise \
         this node may have created a cluster of its own: to join, move that directory and the data directory away",
        dir.display()
    );
    Ok(())
}

fn generate() -> anyhow::Result<Secrets> {
    let (_, ca) = Authority::create("Bristlecone CA")?;
    let texts = [
        (CA_KEY_FILE, ca.key),
        (CA_FILE, ca.cert),
        (ADMIN_KEY_FILE, random_secret()),
        (JOIN_TOKEN_FILE, random_secret()),
    ];
    Ok(texts.map(|(name, text)| (name.to_string(), text)).into())
}

/// Returns a new server certificate and its key, in PEM.
fn issue(dir: &Path, hosts: &[String]) -> anyhow::Result<String> {
    let issued = Authority::load(dir, SERVER_CA)?.server(hosts, CERTIFICATE_TTL_SECONDS)?;
    Ok(format!("{}{}", issued.cert, issued.key))
}

/// Replaces the certificate at `path` if it is old at `now`, in Unix seconds. Also replaces one that is not valid yet,
/// which a clock that was ahead leaves behind.
fn renew_if_due(dir: &Path, path: &Path, hosts: &[String], now: i64) -> anyhow::Result<()> {
    let chain = Files::read([path])?.pem(path).certificates()?;
    let current = CertificateInfo::parse(chain.first().context("the file has no certificate")?)?;
    if (0..RENEWAL_AGE_SECONDS).contains(&now.saturating_sub(current.not_before)) {
        return Ok(());
    }
    replace_generated(path, &issue(dir, hosts)?)?;
    tracing::info!("renewed the node's certificate");
    Ok(())
}

fn read(path: &Path) -> anyhow::Result<String> {
    read_file(path).with_context(|| format!("cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn start(dir: &Path, shared: Option<&str>) -> anyhow::Result<String> {
        let data_dir = tempfile::tempdir()?;
        let plan = SecretsPlan {
            dir: dir.to_path_buf(),
            shared: shared.map(str::to_string),
            certificate: Some(data_dir.path().join("server.pem")),
            hosts: Vec::new(),
        };
        prepare(&plan, &["n1".to_string()])?;
        check(&plan)?;
        pack(dir, read)
    }

    #[test]
    fn nodes_that_start_together_in_one_directory_get_the_same_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let seen: Vec<String> = thread::scope(|scope| {
            let nodes = [(); 4].map(|()| scope.spawn(|| start(dir.path(), None).unwrap()));
            nodes.map(|node| node.join().unwrap()).into()
        });
        assert!(seen.iter().all(|secrets| *secrets == seen[0]));
    }

    #[test]
    fn shared_secrets_fill_an_empty_directory_and_replace_nothing() {
        let [first, second, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let shared = start(first.path(), None).unwrap();
        assert_eq!(start(second.path(), Some(&shared)).unwrap(), shared);

        fs::write(second.path().join(ADMIN_KEY_FILE), "rotated").unwrap();
        start(second.path(), Some(&shared)).unwrap();
        assert_eq!(read(&second.path().join(ADMIN_KEY_FILE)).unwrap(), "rotated");

        let own = start(other.path(), None).unwrap();
        let error = start(other.path(), Some(&shared)).unwrap_err();
        assert!(error.to_string().contains("has another CA"), "{error}");
        assert_eq!(pack(other.path(), read).unwrap(), own);

        let error = start(second.path(), Some(&shared[..100])).unwrap_err();
        assert!(error.to_string().contains("copy the whole line"), "{error}");
    }

    #[test]
    fn a_member_neither_replaces_its_ca_nor_goes_back_to_its_invitation() {
        let member = Protections {
            secrets_dir: Some("/previous".to_string()),
            ..Protections::default()
        };
        // The missing files, and whether the member starts without and with an invitation.
        let cases: [(&[&str], bool, bool); 5] = [
            (&[], true, true),
            (&[ADMIN_KEY_FILE], true, false),
            (&[JOIN_TOKEN_FILE], true, false),
            (&[CA_KEY_FILE, CA_FILE], false, false),
            (&SHARED_FILES, false, false),
        ];
        for (missing, starts_alone, starts_invited) in cases {
            let dir = tempfile::tempdir().unwrap();
            let invitation = start(dir.path(), None).unwrap();
            for name in missing {
                fs::remove_file(dir.path().join(name)).unwrap();
            }

            for (shared, starts) in [(None, starts_alone), (Some(invitation), starts_invited)] {
                let plan = SecretsPlan {
                    dir: dir.path().to_path_buf(),
                    shared,
                    certificate: None,
                    hosts: Vec::new(),
                };
                assert_eq!(check_not_lost(&plan, &member).is_ok(), starts, "{missing:?}");
                check_not_lost(&plan, &Protections::default()).unwrap();
            }
        }
    }

    #[test]
    fn a_certificate_is_renewed_long_before_it_expires_and_if_it_is_not_valid_yet() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server.pem");
        start(dir.path(), None).unwrap();
        replace_generated(&path, &issue(dir.path(), &[]).unwrap()).unwrap();

        for (days, is_renewed) in [(0, false), (200, false), (300, true), (-1, true)] {
            let before = read(&path).unwrap();
            renew_if_due(dir.path(), &path, &[], unix_now() + days * 86_400).unwrap();
            assert_eq!(read(&path).unwrap() != before, is_renewed, "after {days} days");
        }
    }

    #[test]
    fn a_ca_key_that_would_fail_the_next_start_is_found_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let plan = SecretsPlan {
            dir: dir.path().join("secrets"),
            shared: None,
            certificate: Some(dir.path().join("server.pem")),
            hosts: Vec::new(),
        };
        check(&plan).unwrap();
        assert!(!plan.dir.exists());

        start(&plan.dir, None).unwrap();
        fs::write(plan.dir.join(CA_KEY_FILE), "damaged").unwrap();
        check(&plan).unwrap_err();
        fs::remove_file(plan.dir.join(CA_KEY_FILE)).unwrap();
        let error = check(&plan).unwrap_err();
        assert!(error.to_string().contains("ca.key is missing"), "{error}");
    }

    #[test]
    fn half_of_a_ca_is_replaced_only_after_an_interrupted_first_start() {
        for name in [CA_FILE, CA_KEY_FILE] {
            let dir = tempfile::tempdir().unwrap();
            start(dir.path(), None).unwrap();
            fs::remove_file(dir.path().join(name)).unwrap();
            let error = start(dir.path(), None).unwrap_err();
            assert!(error.to_string().contains(&format!("{name} is missing")), "{error}");
        }

        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(CA_KEY_FILE), "the first file of the first start").unwrap();
        start(dir.path(), None).unwrap();
    }
}
