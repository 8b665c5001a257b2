//! A minimal HTTP/2 client that lets a test control when each frame is sent.

use bristlecone_proto::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// The value of the "last stream id" field in the first of the two GOAWAY frames of a graceful shutdown.
pub const ANY_STREAM: u32 = (1 << 31) - 1;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

pub struct Http2 {
    stream: TcpStream,
    /// Pings that were received and not acknowledged yet.
    pings: Vec<Vec<u8>>,
    /// The last stream ids of the GOAWAY frames so far.
    pub goaways: Vec<u32>,
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Http2 {
    /// Connects and completes the handshake.
    pub async fn connect(address: &str) -> Self {
        let mut stream = TcpStream::connect(address).await.expect("connect to the port");
        stream.write_all(PREFACE).await.expect("the target is still open");
        let mut client = Self {
            stream,
            pings: Vec::new(),
            goaways: Vec::new(),
        };
        client.send(SETTINGS, 0, 0, &[]).await;
        assert_eq!(client.next().await.expect("the server's settings").kind, SETTINGS);
        client.send(SETTINGS, ACK, 0, &[]).await;
        client
    }

    /// Sends the headers of a call.
    pub async fn begin(&mut self, stream: u32, path: &str) {
        let headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", "test"),
            ("content-type", "application/grpc"),
            ("grpc-timeout", "70S"),
        ];
        let mut block = Vec::new();
        for (name, value) in headers {
            // Encode the header as an HPACK literal without indexing. The name and value are shorter than 127 bytes, so
            // each length fits in one byte.
            block.push(0);
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend(text.as_bytes());
            }
        }
        self.send(HEADERS, END_HEADERS, stream, &block).await;
    }

    /// Begins a call and overflows its window, which makes the server reset it.
    pub async fn provoke_reset(&mut self, stream: u32) {
        self.begin(stream, HEALTH_CHECK).await;
        self.send(WINDOW_UPDATE, 0, stream, &ANY_STREAM.to_be_bytes()).await;
    }

    /// Sends the message of a call.
    pub async fn finish(&mut self, stream: u32, message: &impl Message) {
        let message = message.encode_to_vec();
        self.send(
            DATA,
            END_STREAM,
            stream,
            &[&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat(),
        )
        .await;
    }

    /// Reads to the end of a call and returns whether it succeeded, that is, whether it returned a message.
    pub async fn succeeds(&mut self, stream: u32) -> bool {
        let mut has_message = false;
        while let Some(frame) = self.next().await {
            match frame.kind {
                _ if frame.stream != stream => {}
                DATA => has_message = true,
                HEADERS if frame.flags & END_STREAM != 0 => return has_message,
                RST_STREAM => return false,
                _ => {}
            }
        }
        false
    }

    /// Makes a complete health check call and returns whether it succeeded.
    pub async fn is_served(&mut self, stream: u32) -> bool {
        self.begin(stream, HEALTH_CHECK).await;
        self.finish(stream, &()).await;
        self.succeeds(stream).await
    }

    /// Reads until the first GOAWAY and its ping have arrived.
    pub async fn await_goaway(&mut self) {
        while self.goaways.is_empty() || self.pings.is_empty() {
            self.next().await.expect("GOAWAY before the connection is closed");
        }
        assert_eq!(self.goaways, [ANY_STREAM]);
    }

    pub async fn acknowledge_pings(&mut self) {
        for ping in std::mem::take(&mut self.pings) {
            self.send(PING, ACK, 0, &ping).await;
        }
    }

    /// Reads until the server closes the connection.
    pub async fn await_close(&mut self) {
        while self.next().await.is_some() {}
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        self.stream.write_all(&frame).await.expect("the connection is open");
    }

    async fn next(&mut self) -> Option<Frame> {
        let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| (number << 8) | u32::from(*byte));
        let mut header = [0; 9];
        self.stream.read_exact(&mut header).await.ok()?;
        let mut payload = vec![0; number(&header[..3]) as usize];
        self.stream.read_exact(&mut payload).await.ok()?;
        match header[3] {
            PING => self.pings.push(payload),
            GOAWAY => {
                assert_eq!(number(&payload[4..8]), 0, "GOAWAY without an error");
                self.goaways.push(number(&payload[..4]));
            }
            _ => {}
        }
        Some(Frame {
            kind: header[3],
            flags: header[4],
            stream: number(&header[5..]),
        })
    }
}
