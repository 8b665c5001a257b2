//! `/console/markdown`: parses the Markdown of user metadata for the console's script.
//!
//! # Contract
//! The result is a tree of elements and text, never markup, so there is nothing to sanitize. HTML in the source is
//! text. An image is a link, because loading it would tell its host who reads the page. Only web and mail addresses
//! become links.

use bristlecone_base::memory;
use bristlecone_proto::reply::invalid_argument;
use http::StatusCode;
use pulldown_cmark::{Event, HeadingLevel, LinkType, Options, Parser, Tag};
use serde::{Deserialize, Serialize};
use url::Url;

use super::Response;
use crate::connection::Sender;
use crate::frontend::Result;
use crate::http::{Transfer, response};

/// The largest request. By default, the API accepts 20,000 bytes of details in user metadata.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Bounds the response. Tables and link references can make it much larger than the source.
const TREE_BYTES_MAX: usize = 256 << 10;
/// The most that a `Node` of the tree adds to the response, besides its text or address.
const NODE_BYTES: usize = 48;
/// The memory of a response's stream and headers.
const RESPONSE_EXTRA_BYTES: usize = 8 << 10;
const DEPTH_MAX: usize = 32;

#[derive(Deserialize)]
struct Request {
    text: String,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Node {
    Text(String),
    Element(Element),
}

#[derive(Debug, Default, Serialize)]
struct Element {
    /// The name of an HTML element.
    tag: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    href: Option<String>,
    /// The first number of an ordered list.
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<u64>,
    children: Vec<Node>,
}

/// Serves `POST`. The body is `{"text": …}`, and the response is an [`Element`].
///
/// # Errors
/// `INVALID_ARGUMENT`: the body is malformed, or the text is too long or too deeply nested. `RESOURCE_EXHAUSTED`:
/// the caller has too many unread responses.
pub(super) async fn respond(transfer: &mut Transfer) -> Result<Response> {
    let body = transfer.read_json(BODY_BYTES_MAX, Sender::Guest).await?;
    let Request { text } =
        serde_json::from_slice(&body).map_err(|_| invalid_argument(r#"the body must be {"text": "Markdown"}"#))?;
    let json = parse(&text).and_then(|tree| serde_json::to_vec(&tree).ok());
    let json = json.ok_or_else(|| invalid_argument("the text is too complex to format"))?;
    memory::charge_response(json.len() + RESPONSE_EXTRA_BYTES)?;
    Ok(response::of(StatusCode::OK, "application/json", json.into()))
}

/// Returns `None` if the tree exceeds a limit.
fn parse(text: &str) -> Option<Element> {
    let options = Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH | Options::ENABLE_TASKLISTS;
    let mut open = vec![element("div")];
    let mut bytes = 0;
    for event in Parser::new_ext(text, options) {
        let node = match event {
            Event::Start(tag) => {
                open.push(opened_by(&tag));
                if open.len() > DEPTH_MAX {
                    return None;
                }
                continue;
            }
            Event::End(_) => Node::Element(open.pop()?),
            Event::Code(code) => {
                bytes += code.len();
                Node::Element(Element {
                    children: vec![Node::Text(code.into_string())],
                    ..element("code")
                })
            }
            Event::Text(text)
            | Event::Html(text)
            | Event::InlineHtml(text)
            | Event::InlineMath(text)
            | Event::DisplayMath(text)
            | Event::FootnoteReference(text) => Node::Text(text.into_string()),
            Event::SoftBreak => Node::Text("\n".to_owned()),
            Event::HardBreak => Node::Element(element("br")),
            Event::Rule => Node::Element(element("hr")),
            Event::TaskListMarker(is_done) => Node::Text(if is_done { "☑ " } else { "☐ " }.to_owned()),
        };
        bytes += NODE_BYTES
            + match &node {
                Node::Text(text) => text.len(),
                Node::Element(element) => element.href.as_ref().map_or(0, String::len),
            };
        if bytes > TREE_BYTES_MAX {
            return None;
        }
        open.last_mut()?.children.push(node);
    }
    open.pop()
}

fn opened_by(tag: &Tag<'_>) -> Element {
    match tag {
        Tag::Link {
            link_type: LinkType::Email,
            dest_url,
            ..
        } => link(&format!("mailto:{dest_url}")),
        Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. } => link(dest_url),
        Tag::List(Some(start)) => Element {
            start: Some(*start),
            ..element("ol")
        },
        Tag::List(None) => element("ul"),
        Tag::Item => element("li"),
        Tag::Paragraph | Tag::HtmlBlock => element("p"),
        // The console's page uses `h1` and `h2` itself, so the user's headings start at `h3`.
        Tag::Heading { level, .. } => element(if *level <= HeadingLevel::H2 { "h3" } else { "h4" }),
        Tag::BlockQuote(_) => element("blockquote"),
        Tag::CodeBlock(_) => element("pre"),
        Tag::Table(_) => element("table"),
        Tag::TableHead => element("thead"),
        Tag::TableRow => element("tr"),
        Tag::TableCell => element("td"),
        Tag::Emphasis => element("em"),
        Tag::Strong => element("strong"),
        Tag::Strikethrough => element("del"),
        _ => element("span"),
    }
}

fn link(address: &str) -> Element {
    match Url::parse(address) {
        Ok(url) if matches!(url.scheme(), "http" | "https" | "mailto") => Element {
            href: Some(url.into()),
            ..element("a")
        },
        _ => element("span"),
    }
}

fn element(tag: &'static str) -> Element {
    Element {
        tag,
        ..Element::default()
    }
}
