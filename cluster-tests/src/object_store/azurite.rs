//! Azurite, Microsoft's emulator of Azure Blob Storage.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::{BUCKET, ObjectStore, send};
use crate::needs;
use crate::node::free_port;
use crate::wait::until;

const ACCOUNT: &str = "tester";

pub async fn start() -> ObjectStore {
    let mut command = needs::program("azurite", "azurite-blob");
    let mut store = ObjectStore::empty("azure");
    let key = rand::random::<[u8; 32]>();
    let port = free_port();
    let encoded_key = STANDARD.encode(key);
    let token = sas_token(&key);
    command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{encoded_key}"));
    command.args([
        "--blobHost",
        "127.0.0.1",
        "--blobPort",
        &port.to_string(),
        "--inMemoryPersistence",
    ]);
    command.args(["--disableTelemetry", "--skipApiVersionCheck"]);
    let url = store.serve(command, port, None);

    let create = format!("PUT /{ACCOUNT}/{BUCKET}?restype=container&{token}");
    until("Azurite to create a container", || send(port, &create, "", &[201, 409])).await;
    store.root = format!("az://{BUCKET}");
    let endpoint = format!("{url}/{ACCOUNT}");
    store.set_variables(&[
        ("AZURE_STORAGE_ENDPOINT", &endpoint),
        ("AZURE_ALLOW_HTTP", "true"),
        ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT),
        ("AZURE_STORAGE_ACCOUNT_KEY", &encoded_key),
        // A URI with `?env=sas` reaches the same container with a token instead of the key.
        ("SAS_AZURE_STORAGE_ENDPOINT", &endpoint),
        ("SAS_AZURE_ALLOW_HTTP", "true"),
        ("SAS_AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT),
        ("SAS_AZURE_STORAGE_SAS_TOKEN", &token),
    ]);
    store
}

/// Returns a shared access signature for the whole account.
fn sas_token(key: &[u8]) -> String {
    let permissions = "rwdlc";
    let expiry = "2999-01-01";
    let version = "2019-12-12";
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    let mac = mac.chain_update(format!("{ACCOUNT}\n{permissions}\nb\nsco\n\n{expiry}\n\n\n{version}\n"));
    let signature = STANDARD.encode(mac.finalize().into_bytes());
    let signature = signature.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
    format!("sv={version}&ss=b&srt=sco&sp={permissions}&se={expiry}&sig={signature}")
}
