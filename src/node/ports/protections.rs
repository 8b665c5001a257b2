//! Keeps a restart from turning off TLS or authorization by accident.
//!
//! A node may listen on loopback without either. If a member of a secured cluster lost its flags, it would rejoin that
//! cluster, and let every user of its machine create an admin key that all nodes accept.
//!
//! # Contract
//! A member stores its protections in its identity, and a standby in its state. Neither can start without that file.
//! [`crate::Env::lock`] compares them with the new settings before anything in the data directory changes. They are
//! replaced just before the node serves clients, so a start that fails earlier leaves them as they were.

use std::path::{self, Path};

use anyhow::bail;
use bristlecone_base::shell::quoted;
use bristlecone_base::tls::ClientAuth;
use bristlecone_proto::record::Protections;

use crate::NodeConfig;
use crate::config::{ADMIN_KEY_FILE, CERTIFICATE_FILE};

impl NodeConfig {
    /// Checks that these settings keep the protections of the `previous` start, unless `insecure` is set.
    ///
    /// # Errors
    /// The message names the protections that would be turned off, and the flags that had turned them on.
    pub fn check_protections_kept(&self, previous: &Protections) -> anyhow::Result<()> {
        let next = self.protections();
        let mut lost = Vec::new();
        if previous.has_tls && !next.has_tls {
            lost.push("TLS");
        }
        if previous.has_authorization && !next.has_authorization {
            lost.push("authorization");
        }
        // Authorization rejects anonymous callers too, so it can replace required certificates.
        if previous.requires_client_certificates && !next.requires_client_certificates && !next.has_authorization {
            lost.push("required client certificates");
        }
        if self.insecure || lost.is_empty() {
            return Ok(());
        }

        let mut remedy = match previous.secrets_dir {
            // `start-dev` and embedded servers do not have that setting.
            Some(_) => "Run `bristlecone start` with its previous settings".to_string(),
            None => "Start it with its previous settings".to_string(),
        };
        if !previous.flags.is_empty() {
            remedy += &format!(", including {}", previous.flags.join(" "));
        }
        bail!(
            "this node last started with {}, which these settings would turn off. {remedy}. To open the cluster's \
             data to everybody who can reach this node, pass --insecure",
            lost.join(" and ")
        )
    }

    /// Describes how these settings protect the API port.
    pub(crate) fn protections(&self) -> Protections {
        Protections {
            has_tls: self.tls.is_some(),
            has_authorization: self.auth.is_enabled(),
            requires_client_certificates: self.requires_client_certificates(),
            secrets_dir: self.secrets_dir.as_deref().map(absolute),
            flags: self.protecting_flags(),
        }
    }

    fn requires_client_certificates(&self) -> bool {
        let Some(tls) = &self.tls else {
            return false;
        };
        tls.client_ca.is_some() && tls.client_auth == ClientAuth::Required
    }

    /// Returns the flags that turn the protections on, except for those that `--secrets-dir` implies.
    fn protecting_flags(&self) -> Vec<String> {
        let flag = |name: &str, path: &Path| format!("--{name} {}", quoted(absolute(path)));
        let mut flags = Vec::new();
        let mut implied = Vec::new();
        if let Some(dir) = &self.secrets_dir {
            flags.push(flag("secrets-dir", dir));
            implied.push(dir.join(ADMIN_KEY_FILE));
            implied.extend(self.data_dir.as_ref().map(|dir| dir.join(CERTIFICATE_FILE)));
        }

        let tls = self.tls.as_ref();
        let files = [
            ("admin-key-file", self.auth.admin_key_file.as_ref()),
            ("auth-config", self.auth.config.as_ref()),
            ("tls-cert", tls.map(|tls| &tls.cert)),
            ("tls-key", tls.map(|tls| &tls.key)),
            ("tls-client-ca", tls.and_then(|tls| tls.client_ca.as_ref())),
        ];
        for (name, path) in files {
            if let Some(path) = path
                && !implied.contains(path)
            {
                flags.push(flag(name, path));
            }
        }
        if self.requires_client_certificates() {
            flags.push("--tls-client-auth required".to_string());
        }
        flags
    }
}

/// Formats a path for an operator who may restart the node from another working directory.
fn absolute(path: &Path) -> String {
    let absolute = path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    absolute.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::settings::Settings;

    fn parse(text: &str) -> NodeConfig {
        let settings: Settings = toml::from_str(&format!("data-dir = '/d'\n{text}")).unwrap();
        settings.into_config().unwrap()
    }

    #[test]
    fn a_restart_keeps_its_protections() {
        let secrets = "secrets-dir = '/s'";
        let tls = "tls-cert = '/c'\ntls-key = '/k'";
        let optional_certificates = &*format!("{tls}\ntls-client-ca = '/ca'");
        let required_certificates = &*format!("{optional_certificates}\ntls-client-auth = 'required'");
        let admin_key = "admin-key-file = '/a'";

        let accepted = [
            ("", ""),
            ("", secrets),
            (required_certificates, required_certificates),
            (required_certificates, secrets),
            (secrets, "tls-dir = '/t'\nauth-config = '/a'"),
            (secrets, "insecure = true"),
        ];
        for (before, after) in accepted {
            let checked = parse(after).check_protections_kept(&parse(before).protections());
            assert!(checked.is_ok(), "from {before:?} to {after:?}: {checked:?}");
        }

        let refused = [
            (secrets, "", "TLS and authorization", "--secrets-dir /s"),
            (secrets, tls, "authorization", "--secrets-dir /s"),
            (secrets, admin_key, "TLS", "--secrets-dir /s"),
            (
                "secrets-dir = '/my s'\nauth-config = '/a'",
                admin_key,
                "TLS",
                "--secrets-dir '/my s' --auth-config /a",
            ),
            (tls, "", "TLS", "--tls-cert /c --tls-key /k"),
            (admin_key, "", "authorization", "--admin-key-file /a"),
            ("auth-config = '/a'", "", "authorization", "--auth-config /a"),
            (
                required_certificates,
                optional_certificates,
                "required client certificates",
                "--tls-cert /c --tls-key /k --tls-client-ca /ca --tls-client-auth required",
            ),
        ];
        for (before, after, lost, flags) in refused {
            let checked = parse(after).check_protections_kept(&parse(before).protections());
            let message = checked.expect_err(before).to_string();
            assert!(message.contains(&format!("started with {lost}, which")), "{message}");
            assert!(message.contains(&format!("including {flags}. ")), "{message}");
        }
    }
}
