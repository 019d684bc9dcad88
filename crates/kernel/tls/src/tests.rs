use std::path::Path;
use std::sync::Arc;

use cirrus_platform::SystemClock;
use cirrus_proto::internal::v1::StoredAuthority;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

fn now_ms() -> u64 {
    SystemClock::default().now_ms()
}

fn install(directory: &Path, authority: &Authority, holder: Holder, now_ms: u64) -> Files {
    let files = Files::at(directory);
    let key = NewKey::generate().unwrap();
    let order = Order {
        holder,
        public_key: &key.public,
        hosts: &["::1".into()],
        now_ms,
        lifetime_ms: 600_000,
    };
    files
        .install(&key, &authority.issue(&order).unwrap())
        .unwrap();
    files
}

fn process(root: &Path, name: &str, authority: &Authority, holder: Holder) -> Arc<Tls> {
    Tls::load(install(&root.join(name), authority, holder, now_ms())).unwrap()
}

/// Returns the client's certificate as the server sees it.
async fn meet(client: &Arc<Tls>, server: &Tls, node_id: u64) -> Result<Option<Certified>, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serving = async {
        let (mut stream, certified) = server
            .accept(Listener::Grpc, listener.accept().await?.0)
            .await?;
        stream.write_all(b"!").await?;
        stream.flush().await?;
        std::io::Result::Ok(certified)
    };
    let calling = async {
        client
            .node_connector(false)
            .to_node(node_id)
            .connect(&address)
            .await?
            .read_u8()
            .await
    };
    let (served, called) = tokio::join!(serving, calling);
    called.and(served).map_err(|error| error.to_string())
}

#[tokio::test]
async fn only_the_expected_node_of_the_own_cluster_is_accepted_as_a_server() {
    let root = tempfile::tempdir().unwrap();
    let authority = Authority::create("c", now_ms()).unwrap();
    let ada = Holder::Account {
        name: "ada".to_owned(),
        epoch: 7,
    };
    let client = process(root.path(), "ada", &authority, ada.clone());
    let node = process(root.path(), "1", &authority, Holder::Node(1));
    let seen = meet(&client, &node, 1).await.unwrap().unwrap().certificate;
    assert_eq!(
        (seen.names, seen.authority, seen.hosts),
        (Some(("c".to_owned(), ada)), 1, vec!["::1".to_owned()])
    );
    assert!(
        meet(&client, &node, 2)
            .await
            .unwrap_err()
            .contains("certificate of node 1, not of node 2")
    );
    assert!(
        meet(&node, &client, 1).await.is_err(),
        "an account is no server"
    );
    let stranger = process(
        root.path(),
        "x",
        &Authority::create("c", now_ms()).unwrap(),
        Holder::Node(1),
    );
    assert!(meet(&client, &stranger, 1).await.is_err() && meet(&stranger, &node, 1).await.is_err());
    let expired = Tls::load(install(
        &root.path().join("old"),
        &authority,
        Holder::Node(2),
        now_ms() - 700_000,
    ))
    .unwrap();
    assert!(meet(&client, &expired, 2).await.is_err() && meet(&expired, &node, 1).await.is_err());
}

#[tokio::test]
async fn old_and_new_certificates_meet_until_the_rotation_is_finished() {
    let root = tempfile::tempdir().unwrap();
    let first = Authority::create("c", now_ms()).unwrap();
    let second = first.successor(now_ms()).unwrap();
    let old = process(root.path(), "1", &first, Holder::Node(1));
    let new = process(root.path(), "2", &second, Holder::Node(2));
    meet(&new, &old, 1).await.unwrap();
    let open = meet(&old, &new, 2).await.unwrap().unwrap();
    let finished = StoredAuthority {
        previous: String::new(),
        ..second.stored().clone()
    };
    new.files()
        .trust(&Authority::from_stored(finished).unwrap().trusted())
        .unwrap();
    assert!(new.still_trusts(&open) && new.reload().unwrap() && !new.still_trusts(&open));
    assert!(meet(&old, &new, 2).await.is_err());
}

#[test]
fn files_that_do_not_fit_never_replace_those_in_use() {
    let root = tempfile::tempdir().unwrap();
    let authority = Authority::create("c", now_ms()).unwrap();
    let node = process(root.path(), "1", &authority, Holder::Node(1));
    let directory = root.path().join("1");
    let before = node.certificate();
    install(&directory, &authority, Holder::Node(2), now_ms());
    assert!(
        node.reload()
            .unwrap_err()
            .to_string()
            .contains("another node")
    );
    install(&directory, &authority, Holder::Node(1), now_ms() - 700_000);
    assert!(node.reload().unwrap_err().to_string().contains("expired"));
    std::fs::write(
        directory.join("tls.key"),
        NewKey::generate().unwrap().private,
    )
    .unwrap();
    assert!(
        node.reload()
            .unwrap_err()
            .to_string()
            .contains("does not contain the private key")
    );
    assert_eq!(node.certificate(), before);
}

#[test]
fn an_invitation_carries_the_authority_and_a_cut_one_is_refused() {
    let authority = Authority::create("c", now_ms()).unwrap();
    let text = invitation::encode(&authority, 4, b"secret").unwrap();
    let read = invitation::decode(&text).unwrap();
    assert_eq!(
        (read.node_id, invitation::authorities(&read)),
        (4, authority.trusted())
    );
    assert!(invitation::decode(&text[..text.len() - 8]).is_err());
}

#[test]
fn new_keys_are_on_the_curve_that_envoy_offers() {
    let first = Authority::create("c", now_ms()).unwrap();
    let second = first.successor(now_ms()).unwrap();
    let leaf = NewKey::generate().unwrap();
    for key in [&first.stored().key, &second.stored().key, &leaf.private] {
        let pair = KeyPair::from_pem(key).unwrap();
        assert_eq!(pair.algorithm(), &PKCS_ECDSA_P256_SHA256);
    }
}

#[tokio::test]
async fn certificates_on_the_earlier_curve_meet_renewed_and_rotated_ones() {
    let root = tempfile::tempdir().unwrap();
    let earlier_key = || KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
    let authority = Authority::with_key("c", now_ms(), &earlier_key()).unwrap();
    let key = NewKey::of(&earlier_key());
    let order = Order {
        holder: Holder::Node(1),
        public_key: &key.public,
        hosts: &[],
        now_ms: now_ms(),
        lifetime_ms: 600_000,
    };
    let files = Files::at(root.path().join("old"));
    files
        .install(&key, &authority.issue(&order).unwrap())
        .unwrap();
    let old = Tls::load(files).unwrap();

    let successor = authority.successor(now_ms()).unwrap();
    for (name, issuer) in [("renewed", &authority), ("rotated", &successor)] {
        let new = process(root.path(), name, issuer, Holder::Node(2));
        meet(&new, &old, 1).await.unwrap();
        meet(&old, &new, 2).await.unwrap();
    }
}
