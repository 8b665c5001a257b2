//! Runs the metadata's and the members' decisions together, with lost, repeated and reordered reports, crashes and
//! removals. A crash needs no step of its own, because a member keeps nothing but its keyring.

use std::collections::BTreeMap;

use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::decide::{bootstrap_rows, decide};
use bristlecone_engine::metadata::peer_credentials::active_rotation;
use bristlecone_proto::node::peer_credentials_change::Kind;
use bristlecone_proto::node::{AllocateNode, PeerCredentialsChange, RotationReport, SetMemberState, meta_call};
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Authority, Cluster, JoinToken, Keyring, Member};
use bristlecone_proto::reply::code;
use bristlecone_proto::time::timestamp;
use bristlecone_transport::tls::{Credentials, authority, token};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::builtin::{self, Issued};
use super::rotation::{Step, id_of, next_step};
use super::sharing::must_create;

const SECOND: i64 = 1_000_000_000;

struct World {
    view: MetaView,
    now: i64,
    /// The keyrings of the present members.
    keyrings: BTreeMap<u64, Keyring>,
    /// Every report that was ever sent. Any of them may arrive at any time.
    sent: Vec<RotationReport>,
    initial_token: JoinToken,
    /// Stands for every member's certificate, which these tests do not look at.
    issued: Issued,
}

impl World {
    fn new(members: u64) -> Self {
        let initial_token = token::parse(&token::generate_initial()).expect("valid");
        let cluster = Cluster {
            next_node_id: members + 1,
            ..Cluster::default()
        };
        let mut view = MetaView::default();
        let mut keyrings = BTreeMap::new();
        for node_id in 1..=members {
            let name = format!("n{node_id}");
            let peer_key = node_id.to_be_bytes().to_vec().into();
            let member = Member {
                node_id,
                name,
                peer_key,
                state: State::Active.into(),
                ..Member::default()
            };
            view = view
                .after(
                    node_id,
                    &bootstrap_rows(&cluster, &member, &[]).finish().expect("small"),
                )
                .expect("valid");
            let authority = Some(fake_authority(0));
            let token = Some(initial_token.clone());
            keyrings.insert(
                node_id,
                Keyring {
                    node_id,
                    authority,
                    token,
                    ..Keyring::default()
                },
            );
        }
        let keyless = Keyring {
            node_key: authority::generate_key().expect("a key"),
            ..Keyring::default()
        };
        let issued = Issued::new(&keyless, 0).expect("anonymous");
        Self {
            view,
            now: 0,
            keyrings,
            sent: Vec::new(),
            initial_token,
            issued,
        }
    }

    fn apply(&mut self, call: meta_call::Kind) -> Result<(), i32> {
        let (rows, _) = decide(&self.view, call, self.now).map_err(|rejection| rejection.code)?;
        self.view = self
            .view
            .after(self.view.index + 1, &rows.finish().expect("small"))
            .expect("valid");
        Ok(())
    }

    fn change(&mut self, kind: Kind) -> Result<(), i32> {
        self.apply(meta_call::Kind::PeerCredentials(PeerCredentialsChange {
            kind: Some(kind),
        }))
    }

    fn create_token(&mut self, expires: i64) -> Result<JoinToken, i32> {
        let parsed = token::parse(&token::derive_expiring(b"secret", &rand::random::<[u8; 8]>())).expect("valid");
        let token = JoinToken {
            expires: Some(timestamp(expires)),
            ..parsed
        };
        self.change(Kind::CreateToken(token.clone())).map(|()| token)
    }

    /// Returns whether the metadata would accept a node with `token`.
    fn check_join(&self, token: &JoinToken) -> Result<(), i32> {
        let member = Some(Member {
            internal_address: "new:1".into(),
            ..Member::default()
        });
        let join = AllocateNode {
            member,
            request_key: "key".into(),
            token_id: token.id.clone(),
        };
        decide(&self.view, meta_call::Kind::AllocateNode(join), self.now)
            .map(drop)
            .map_err(|rejection| rejection.code)
    }

    fn credentials(&self, node_id: u64) -> Credentials {
        builtin::credentials(&self.keyrings[&node_id], &self.issued, &self.view, false)
    }

    /// Lets a member take one step. `fresh` is the CA that it would create.
    fn step(&mut self, node_id: u64, fresh: Authority) {
        let Some(mut keyring) = self.keyrings.get(&node_id).cloned() else {
            return;
        };
        match next_step(&keyring, &self.view) {
            None => {}
            Some(Step::Store(stored)) => keyring = *stored,
            Some(Step::Create) => keyring.next_authority = Some(fresh),
            Some(Step::Fetch { authority_id, holders }) => {
                keyring.next_authority = self.keyrings[&holders[0]].next_authority.clone();
                assert_eq!(
                    id_of(keyring.next_authority.as_ref()),
                    authority_id,
                    "a holder does not have the CA"
                );
            }
            Some(Step::Report(report)) => self.sent.push(report),
        }
        self.keyrings.insert(node_id, keyring);
    }

    fn remove(&mut self, node_id: u64) {
        let change = SetMemberState {
            node_id,
            state: State::Removed.into(),
            ..Default::default()
        };
        if self.apply(meta_call::Kind::SetMemberState(change)).is_ok() {
            self.keyrings.remove(&node_id);
        }
    }

    /// Checks that all members accept each other, and that the new CA exists only once the `old` one is worthless to
    /// anybody but the members.
    fn check(&self, old: &Authority) {
        let all: Vec<Credentials> = self.keyrings.keys().map(|node_id| self.credentials(*node_id)).collect();
        let has_new_ca = self.keyrings.values().any(|keyring| keyring.next_authority.is_some());
        for judge in &all {
            for peer in &all {
                assert!(
                    judge
                        .trusted
                        .iter()
                        .any(|trust| trust.certificate == peer.trusted[0].certificate)
                );
            }
            let mut in_old = judge
                .trusted
                .iter()
                .filter(|trust| trust.certificate.as_ref() == old.certificate);
            assert!(!has_new_ca || in_old.all(|trust| trust.is_limited_to_members));
        }
    }

    fn rotate(&mut self, keep_tokens: bool, random: &mut StdRng) {
        let old = self
            .keyrings
            .values()
            .next()
            .and_then(|keyring| keyring.authority.clone())
            .expect("a CA");
        self.change(Kind::StartRotation(keep_tokens))
            .expect("no rotation is active");
        assert_eq!(
            self.change(Kind::StartRotation(keep_tokens)),
            Err(code::FAILED_PRECONDITION)
        );
        for _ in 0..100_000 {
            if active_rotation(&self.view).is_none() {
                let new = self
                    .keyrings
                    .values()
                    .next()
                    .and_then(|keyring| keyring.authority.clone());
                let is_done = |keyring: &Keyring| keyring.authority == new && keyring.next_authority.is_none();
                assert!(new != Some(old) && self.keyrings.values().all(is_done));
                return;
            }
            assert!(
                self.check_join(&self.initial_token).is_err(),
                "a node can join during a rotation"
            );
            match random.random_range(0..100) {
                0 => self.remove(random.random_range(1..=4)),
                1..60 => self.step(random.random_range(1..=4), fake_authority(random.random())),
                _ if self.sent.is_empty() => {}
                roll => {
                    let oldest = if roll < 70 {
                        0
                    } else {
                        self.sent.len().saturating_sub(4)
                    };
                    let report = self.sent[random.random_range(oldest..self.sent.len())].clone();
                    self.change(Kind::Report(report)).expect("a stale report is ignored");
                }
            }
            self.check(&old);
        }
        panic!("the rotation is stuck: {:?}", self.view.peer_credentials.rotation);
    }
}

fn fake_authority(number: u64) -> Authority {
    Authority {
        certificate: number.to_be_bytes().to_vec().into(),
        ..Authority::default()
    }
}

#[test]
fn rotations_complete_without_separating_members() {
    for seed in 0..200 {
        let mut world = World::new(4);
        let mut random = StdRng::seed_from_u64(seed);
        let tokens = [
            world.initial_token.clone(),
            world.create_token(SECOND).expect("created"),
        ];
        world.rotate(true, &mut random);
        assert!(
            tokens.iter().all(|token| world.check_join(token).is_ok()),
            "seed {seed}"
        );
        world.rotate(false, &mut random);
        assert!(
            tokens
                .iter()
                .all(|token| world.check_join(token) == Err(code::FAILED_PRECONDITION)),
            "seed {seed}"
        );
        assert!(
            world
                .keyrings
                .keys()
                .all(|node_id| world.credentials(*node_id).tokens.is_empty()),
            "seed {seed}"
        );
    }
}

#[test]
fn a_token_is_valid_until_it_expires_or_is_revoked() {
    let mut world = World::new(1);
    let [short, long] = [10, 100].map(|seconds| world.create_token(seconds * SECOND).expect("created"));
    assert_eq!((world.check_join(&short), world.check_join(&long)), (Ok(()), Ok(())));
    world.now = 10 * SECOND;
    assert_eq!(
        (world.check_join(&short), world.check_join(&long)),
        (Err(code::FAILED_PRECONDITION), Ok(()))
    );

    // A member that joined with an expiring token does not turn it into an initial one.
    world.keyrings.get_mut(&1).expect("a member").token = Some(JoinToken {
        expires: None,
        ..long.clone()
    });
    for token in [long, world.initial_token.clone()] {
        world.change(Kind::RevokeToken(token.id.clone())).expect("revoked");
        world.change(Kind::RevokeToken(token.id.clone())).expect("idempotent");
        assert_eq!(world.check_join(&token), Err(code::FAILED_PRECONDITION));
    }
    assert!(world.credentials(1).tokens.is_empty());
}

#[test]
fn tokens_are_limited() {
    let mut world = World::new(1);
    for _ in 1..token::TOKENS_MAX {
        world.create_token(SECOND).expect("below the limit");
    }
    assert_eq!(world.create_token(SECOND).err(), Some(code::RESOURCE_EXHAUSTED));
    world.now = SECOND;
    world.create_token(2 * SECOND).expect("expired tokens do not count");
}

#[test]
fn only_the_lowest_member_of_a_converting_cluster_creates_the_ca() {
    let creators = |view: &MetaView| -> Vec<u64> {
        let creates = |node_id: &u64| {
            must_create(
                &Keyring {
                    node_id: *node_id,
                    is_converted: true,
                    ..Keyring::default()
                },
                view,
            )
        };
        (1..=3).filter(creates).collect()
    };
    let mut world = World::new(3);
    assert_eq!(creators(&MetaView::default()), [1]);
    assert!(
        creators(&world.view).is_empty(),
        "the others have registered keys, so a CA exists"
    );
    world.remove(1);
    for node_id in [2, 3] {
        world
            .apply(meta_call::Kind::UpdateMember(Member {
                node_id,
                ..Member::default()
            }))
            .expect("a member");
    }
    assert_eq!(creators(&world.view), [2]);
}
