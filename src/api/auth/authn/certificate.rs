//! Maps verified client certificates to roles, by the `[[certificate]]` entries of the auth configuration.

use anyhow::{Context, ensure};
use bristlecone_base::tls::ClientCertificate;
use serde::Deserialize;

use super::permissions::{assignable_role, grant};
use crate::auth::Claims;

/// One `[[certificate]]` entry. It applies to a certificate that matches all of its conditions.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct CertificateRule {
    subject: Option<String>,
    common_name: Option<String>,
    dns_name: Option<String>,
    uri: Option<String>,
    permissions: Vec<String>,
}

impl CertificateRule {
    /// Rejects an entry that would match unintended certificates, or that would grant nothing.
    pub fn validate(&self) -> anyhow::Result<()> {
        let conditions: Vec<_> = [&self.subject, &self.common_name, &self.dns_name, &self.uri]
            .into_iter()
            .flatten()
            .collect();
        ensure!(
            !conditions.is_empty() && conditions.iter().all(|value| !value.is_empty()),
            "set at least one of subject, common-name, dns-name and uri, and leave none of them empty"
        );
        ensure!(
            !self.permissions.is_empty(),
            "permissions is empty; add one such as \"default:write\""
        );
        for permission in &self.permissions {
            let parts = permission
                .split_once(':')
                .filter(|(namespace, _)| !matches!(*namespace, "" | "*"));
            let (_, role) = parts.with_context(|| {
                format!("{permission:?} is not NAMESPACE:ROLE; for all namespaces, use temporal-system:ROLE")
            })?;
            assignable_role(role).map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    fn matches(&self, certificate: &ClientCertificate) -> bool {
        self.subject
            .as_ref()
            .is_none_or(|subject| *subject == certificate.subject)
            && self
                .common_name
                .as_ref()
                .is_none_or(|name| *name == certificate.common_name)
            && self
                .dns_name
                .as_ref()
                .is_none_or(|name| certificate.dns_names.contains(name))
            && self.uri.as_ref().is_none_or(|uri| certificate.uris.contains(uri))
    }
}

/// Returns the roles of all entries that match. A certificate that matches none is authenticated, but has no roles.
pub(super) fn claims(rules: &[CertificateRule], certificate: &ClientCertificate) -> Claims {
    // SPIFFE certificates can have an empty subject.
    let mut names = std::iter::once(&certificate.subject)
        .chain(&certificate.uris)
        .chain(&certificate.dns_names);
    let subject = names.find(|name| !name.is_empty()).cloned().unwrap_or_default();
    let mut claims = Claims {
        method: "certificate",
        subject,
        ..Claims::default()
    };
    let permissions = rules
        .iter()
        .filter(|rule| rule.matches(certificate))
        .flat_map(|rule| &rule.permissions);
    for (namespace, role) in permissions.filter_map(|permission| permission.split_once(':')) {
        grant(&mut claims, namespace, assignable_role(role).unwrap_or_default());
    }
    claims
}
