//! Names with several addresses.

use std::io;

use super::*;

/// A network in which every name has the same addresses.
#[derive(Debug)]
struct Named(ModelNetwork, Vec<String>);

impl Network for Named {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.0.listen(address)
    }

    fn resolve(&self, _: &str, _: Duration) -> BoxFuture<'static, io::Result<Vec<String>>> {
        std::future::ready(Ok(self.1.clone())).boxed()
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        self.0.connect(address)
    }
}

#[tokio::test(start_paused = true)]
async fn every_address_of_a_name_is_tried() {
    let model = Model::new(3);
    let net = Net::Model(model.clone());
    let two = Node::start(&net, 2).await;
    let three = Node::start(&net, 3).await;
    model.cut("n1", "unreachable");
    model.set_latency("n1", "n2", Duration::from_millis(20)..=Duration::from_millis(20));
    let addresses = vec![
        "unreachable:1".into(),
        "closed:1".into(),
        three.address.clone(),
        two.address.clone(),
    ];
    let policy = Arc::new(TestPolicy {
        identity: identity(1),
        removed: Mutex::default(),
        cluster_level: Mutex::new(bristlecone_proto::FEATURE_LEVEL_MIN),
    });
    let peers = Peers::new(
        Arc::new(Named(model.host("n1"), addresses)),
        policy,
        Tasks::single_threaded(),
    );
    peers.set_address(2, "name:1").expect("few nodes");
    let answer = peers.call(2, read("hello", 0), Duration::from_millis(200)).await;
    assert_eq!(
        echoed(answer.expect("found without waiting for the unreachable address")).0,
        "hello"
    );
}
