//! The dashboard's static files, embedded in the binary. Debug builds read them from the source
//! directory on each request.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode, header, request};
use slimfaas_proxy::body::Body;

use super::message::{empty, set_header};

/// Expands to the absolute path of a directory in `slimfaas-gateway`.
macro_rules! source_dir {
    ($dir:literal) => {
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../", $dir)
    };
}

macro_rules! embedded {
    ($dir:literal: $($name:literal),* $(,)?) => {
        &[$((
            $name,
            include_bytes!(concat!(source_dir!($dir), "/", $name)).as_slice(),
        )),*]
    };
}

/// Name and content of each file in `slimfaas-gateway/dashboard`.
const EMBEDDED: &[(&str, &[u8])] = embedded!["dashboard":
    "actions.js",
    "api.js",
    "app.js",
    "charts.js",
    "details.js",
    "dom.js",
    "format.js",
    "functions.js",
    "gateways.js",
    "groups.js",
    "icon.svg",
    "index.html",
    "jobs.js",
    "logs.js",
    "queues.js",
    "request.js",
    "sign-in.js",
    "stream.js",
    "style.css",
    "table.js",
    "traffic.js",
    "viewer.html",
    "viewer.js"
];

/// Swagger UI, which the browser decompresses: that saves 1.5 MB of the binary.
const SWAGGER_UI: &[(&str, &[u8])] = embedded!["swagger-ui":
    "swagger-ui-bundle.js.gz",
    "swagger-ui.css.gz",
    "swagger-ui-licenses.txt"
];

const MEDIA_TYPES: [(&str, &str); 6] = [
    (".html", "text/html; charset=utf-8"),
    (".css", "text/css; charset=utf-8"),
    (".js", "text/javascript; charset=utf-8"),
    (".svg", "image/svg+xml"),
    (".txt", "text/plain; charset=utf-8"),
    (".gz", "application/gzip"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DashboardFile {
    media_type: &'static str,
    content: Bytes,
}

impl DashboardFile {
    /// Returns the requested file, or `None` if the request is not for one.
    pub(super) fn find(method: &Method, path: &str) -> Option<Self> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return None;
        }

        let name = path.strip_prefix('/')?;
        let name = if name.is_empty() { "index.html" } else { name };
        let (_, media_type) = MEDIA_TYPES
            .iter()
            .find(|(ending, _)| name.ends_with(ending))?;

        Some(Self {
            media_type,
            content: read(name)?,
        })
    }

    pub(super) fn respond(self, head: &request::Parts) -> Response<Body> {
        let etag = self.etag();
        let mut response = if head.headers.get(header::IF_NONE_MATCH) == Some(&etag) {
            empty(StatusCode::NOT_MODIFIED)
        } else {
            Response::new(Body::full(self.content))
        };

        response.headers_mut().insert(header::ETAG, etag);
        set_header(&mut response, header::CACHE_CONTROL, "no-cache");
        set_header(&mut response, header::CONTENT_TYPE, self.media_type);
        response
    }

    fn etag(&self) -> HeaderValue {
        let mut hasher = DefaultHasher::new();
        self.content.hash(&mut hasher);

        let quoted = format!("\"{:016x}\"", hasher.finish());
        HeaderValue::try_from(quoted).expect("quoted digits are a header value")
    }
}

fn read(name: &str) -> Option<Bytes> {
    if cfg!(debug_assertions)
        && let Some(text) = read_source(name)
    {
        return Some(text);
    }

    let (_, content) = EMBEDDED
        .iter()
        .chain(SWAGGER_UI)
        .find(|(embedded_name, _)| *embedded_name == name)?;
    Some(Bytes::from_static(content))
}

/// Reads a file from the source directory, so that edits need no rebuild. Blocking is acceptable in
/// debug builds.
fn read_source(name: &str) -> Option<Bytes> {
    if name.contains('/') {
        return None;
    }
    let dir = std::path::Path::new(source_dir!("dashboard"));
    std::fs::read(dir.join(name)).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Size limit of all files together, so that the dashboard loads quickly even over a slow
    /// port-forward.
    const BYTES_MAX: usize = 120 << 10;

    #[test]
    fn every_file_of_the_dir_is_embedded() {
        let dir = source_dir!("dashboard");
        let names: BTreeSet<String> = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        let embedded: BTreeSet<String> = EMBEDDED
            .iter()
            .map(|(name, _)| (*name).to_owned())
            .collect();

        assert_eq!(names, embedded, "list all files in {}", file!());
        let total: usize = EMBEDDED.iter().map(|(_, text)| text.len()).sum();
        assert!(total <= BYTES_MAX, "{total} bytes");
    }

    fn media_type(method: Method, path: &str) -> Option<&'static str> {
        DashboardFile::find(&method, path).map(|file| file.media_type)
    }

    #[test]
    fn only_files_of_the_dir_are_found() {
        let html = Some("text/html; charset=utf-8");
        assert_eq!(media_type(Method::GET, "/"), html);
        assert_eq!(media_type(Method::HEAD, "/index.html"), html);
        assert_eq!(media_type(Method::POST, "/"), None);

        for path in [
            "/../src/lib.rs",
            "/../dashboard/index.html",
            "/x/index.html",
            "//index.html",
            "/openapi.json",
            "/absent.js",
        ] {
            assert_eq!(media_type(Method::GET, path), None, "{path}");
        }
    }

    #[test]
    fn an_unchanged_file_is_not_sent_again() {
        let file = DashboardFile::find(&Method::GET, "/").unwrap();
        let (mut head, ()) = http::Request::new(()).into_parts();

        let first = file.clone().respond(&head);
        assert_eq!(first.status(), StatusCode::OK);
        assert_eq!(first.headers()["cache-control"], "no-cache");

        let etag = first.headers()["etag"].clone();
        head.headers.insert(header::IF_NONE_MATCH, etag);
        assert_eq!(file.respond(&head).status(), StatusCode::NOT_MODIFIED);
    }
}
