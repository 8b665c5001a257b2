//! Where members run, according to the `region` and `zone` labels of `--locality`.
//!
//! Placement uses these to spread replicas.

use bristlecone_proto::record::Member;

/// Returns a member's region. Members without the label share the region with the empty name.
pub fn region(member: &Member) -> &str {
    label(member, "region")
}

/// Returns a member's region and zone. A zone's name is unique only within its region.
pub fn zone(member: &Member) -> (&str, &str) {
    (region(member), label(member, "zone"))
}

fn label<'a>(member: &'a Member, key: &str) -> &'a str {
    member.locality.get(key).map_or("", String::as_str)
}
