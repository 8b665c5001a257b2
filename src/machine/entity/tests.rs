//! Tests of the entity id encoding, which the proto crate defines.

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::EntityId;

#[test]
fn encoding_matches_the_stored_format() {
    assert_eq!(EntityKind::Workflow.encode("a"), "a");
    assert_eq!(EntityKind::Activity.encode("a"), "temporal-sys-activity:a");
    assert_eq!(EntityKind::Schedule.encode("a"), "temporal-sys-scheduler:a");
}

#[test]
fn id_returns_its_kind_and_business_id() {
    for kind in EntityKind::ALL {
        for business_id in [
            "",
            "order-1",
            "a:b",
            "é",
            "temporal-sys-activity",
            "temporal-sys-scheduler-workflow",
        ] {
            let id = EntityId::new("namespace-id", "default", kind, business_id);
            assert_eq!((id.kind(), id.business_id()), (kind, business_id));
            assert_eq!(
                (id.namespace_id.as_str(), id.namespace.as_str()),
                ("namespace-id", "default")
            );
        }
    }
}

#[test]
fn only_the_first_prefix_is_decoded() {
    let inner = EntityKind::Activity.encode("a");
    for kind in [EntityKind::Activity, EntityKind::Schedule] {
        assert_eq!(EntityKind::decode(&kind.encode(&inner)), (kind, inner.as_str()));
    }
}

#[test]
fn workflow_id_with_a_reserved_prefix_addresses_the_other_kind() {
    for kind in [EntityKind::Activity, EntityKind::Schedule] {
        let id = EntityId::new("namespace-id", "default", EntityKind::Workflow, &kind.encode("a"));
        assert_eq!((id.kind(), id.business_id()), (kind, "a"));
    }
}

#[test]
fn business_id_is_returned_only_for_the_matching_kind() {
    for encoded_as in EntityKind::ALL {
        for kind in EntityKind::ALL {
            assert_eq!(
                kind.business_id_in(&encoded_as.encode("a")),
                (kind == encoded_as).then_some("a")
            );
        }
    }
}
