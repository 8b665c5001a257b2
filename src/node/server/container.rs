//! The defaults of `start --container`, which is the image's command.

use std::net::SocketAddr;
use std::path::Path;

use bristlecone_base::listen::own_wildcard;

use super::auto_setup;
use super::settings::{API_PORT_DEFAULT, Settings};

/// The data directory of the image and of the systemd unit.
pub const PACKAGED_DATA_DIR: &str = "/var/lib/bristlecone";
const UI_PORT: u16 = 8233;
/// A container cannot find out the name of its Compose service, so its certificate has the usual names.
const SERVICE_NAMES: [&str; 2] = ["temporal", "bristlecone"];

impl Settings {
    /// With `--container`, fills in the settings that a container needs and that are not given. Repeating this changes
    /// nothing.
    ///
    /// # Errors
    /// A variable of Temporal's auto-setup image is invalid, or cannot be honored.
    pub fn with_container_defaults(self) -> anyhow::Result<Self> {
        if self.container != Some(true) {
            return Ok(self);
        }
        Ok(self
            .or(auto_setup::read_environment()?.settings)
            .or_container_defaults())
    }

    /// With `--container`, logs which of auto-setup's variables are applied, and which are not.
    pub fn log_container_variables(&self) {
        if self.container == Some(true)
            && let Ok(variables) = auto_setup::read_environment()
        {
            variables.log();
        }
    }

    fn or_container_defaults(self) -> Self {
        let data_dir = self.data_dir.as_deref().unwrap_or(Path::new(PACKAGED_DATA_DIR));
        let mut defaults = Self::default();
        defaults.data_dir = Some(data_dir.to_path_buf());
        if self.listen.is_none() {
            defaults.listen = Some(SocketAddr::new(own_wildcard(), API_PORT_DEFAULT).to_string());
        }
        defaults.ui_port = Some(UI_PORT);
        if self.join.is_none() && self.bootstrap_expect.is_none() {
            defaults.bootstrap = Some(true);
        }
        if self.insecure != Some(true) {
            defaults.secrets_dir = Some(data_dir.join("secrets"));
        }

        let mut settings = self.or(defaults);
        if settings.issues_certificate() {
            let hosts = settings.tls_hosts.get_or_insert_default();
            for name in SERVICE_NAMES {
                if !hosts.iter().any(|host| host == name) {
                    hosts.push(name.to_string());
                }
            }
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeConfig, Role};

    fn config(file: &str) -> NodeConfig {
        let settings: Settings = toml::from_str(file).expect("valid settings");
        let settings = settings.or_container_defaults().or_container_defaults();
        settings.into_config().expect("a valid configuration")
    }

    #[test]
    fn a_container_is_secured_unless_it_is_told_otherwise() {
        let secured = config("");
        assert!(secured.tls.is_some() && secured.auth.is_enabled() && secured.peer_tls.is_some());
        assert!(matches!(secured.role, Role::Bootstrap { .. }));
        assert!(secured.console.is_some());

        let insecure = config("insecure = true");
        assert!(insecure.tls.is_none() && !insecure.auth.is_enabled() && insecure.peer_tls.is_none());
    }

    #[test]
    fn a_container_with_a_seed_never_creates_a_cluster_of_its_own() {
        assert!(matches!(config("join = ['a:7234']").role, Role::Join { .. }));
    }

    #[test]
    fn given_files_replace_the_generated_ones() {
        let config = config("tls-dir = '/certs'\nadmin-key-file = '/key'\nheadless = true");
        assert_eq!(config.tls.expect("TLS").cert, Path::new("/certs/server.crt"));
        assert_eq!(config.auth.admin_key_file.expect("a key"), Path::new("/key"));
        assert!(config.peer_tls.is_some() && config.console.is_none());
    }
}
