//! Cross-origin calls from browsers (the fetch standard's CORS protocol).

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Response, StatusCode, request};
use slimfaas_config::CorsOrigins;

use crate::body::Body;

/// Answers a preflight request; `None` for all others.
pub(crate) fn preflight(origins: &CorsOrigins, head: &request::Parts) -> Option<Response<Body>> {
    if head.method != Method::OPTIONS {
        return None;
    }
    let wanted = head.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?.clone();
    let origin = head.headers.get(header::ORIGIN)?;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    if is_readable_by_pages(head.uri.path()) && allow(origins, origin, headers) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, wanted);
        if let Some(names) = head.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
    }
    Some(response)
}

/// Allows `origin` to read the response, unless the function has sent its own CORS headers.
pub(crate) fn annotate(origins: &CorsOrigins, path: &str, origin: &HeaderValue, headers: &mut HeaderMap) {
    if is_readable_by_pages(path) && !headers.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN) {
        allow(origins, origin, headers);
    }
}

/// What lets the pages of `origin` read the response to a call of a function.
pub(crate) fn headers(origins: &CorsOrigins, origin: &HeaderValue) -> HeaderMap {
    let mut headers = HeaderMap::new();
    allow(origins, origin, &mut headers);
    headers
}

/// Queued requests contain tokens and cookies of other callers, so no other origin may read them, even if listed. The
/// history of a function names its callers, and its log may contain anything.
fn is_readable_by_pages(path: &str) -> bool {
    let is_detail = path.strip_prefix("/status-function/").is_some_and(|rest| rest.contains('/'));
    !path.starts_with("/async-functions/") && !is_detail
}

fn allow(origins: &CorsOrigins, origin: &HeaderValue, headers: &mut HeaderMap) -> bool {
    match origins {
        CorsOrigins::Any => {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
            true
        }
        CorsOrigins::Listed(allowed) => {
            // Caches must not reuse the response for another origin.
            headers.append(header::VARY, HeaderValue::from(header::ORIGIN));
            let is_allowed = allowed.iter().any(|one| one.as_bytes() == origin.as_bytes());
            if is_allowed {
                headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            }
            is_allowed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preflight_of(origins: &CorsOrigins, origin: &str) -> HeaderMap {
        let request = http::Request::options("/function/f")
            .header("origin", origin)
            .header("access-control-request-method", "PUT")
            .header("access-control-request-headers", "x-one, x-two")
            .body(())
            .expect("a valid request");
        let response = preflight(origins, &request.into_parts().0).expect("a preflight");
        assert_eq!(response.status(), StatusCode::NO_CONTENT);
        response.headers().clone()
    }

    #[test]
    fn any_origin_may_call_by_default() {
        let headers = preflight_of(&CorsOrigins::Any, "https://a.example");
        assert_eq!(headers["access-control-allow-origin"], "*");
        assert_eq!(headers["access-control-allow-methods"], "PUT");
        assert_eq!(headers["access-control-allow-headers"], "x-one, x-two");
    }

    #[test]
    fn a_listed_origin_is_named_and_others_are_not_allowed() {
        let origins = CorsOrigins::Listed(vec!["https://a.example".to_owned()]);
        let headers = preflight_of(&origins, "https://a.example");
        assert_eq!(headers["access-control-allow-origin"], "https://a.example");
        assert_eq!(headers["vary"], "origin");
        let headers = preflight_of(&origins, "https://a.example.evil");
        assert!(!headers.contains_key("access-control-allow-origin"));
        assert!(!headers.contains_key("access-control-allow-methods"));
    }

    #[test]
    fn a_plain_options_call_goes_to_the_function() {
        let request = http::Request::options("/function/f").header("origin", "https://a").body(()).expect("valid");
        assert!(preflight(&CorsOrigins::Any, &request.into_parts().0).is_none());
    }

    #[test]
    fn keeps_the_functions_own_headers() {
        let mut headers = HeaderMap::new();
        headers.insert("access-control-allow-origin", HeaderValue::from_static("https://own.example"));
        annotate(&CorsOrigins::Any, "/function/f", &HeaderValue::from_static("https://a.example"), &mut headers);
        assert_eq!(headers["access-control-allow-origin"], "https://own.example");
    }

    #[test]
    fn no_page_reads_stored_requests() {
        let path = "/async-functions/f/dead-letters";
        let request = http::Request::options(path).header("origin", "https://a.example");
        let request = request.header("access-control-request-method", "DELETE").body(()).expect("a valid request");
        let response = preflight(&CorsOrigins::Any, &request.into_parts().0).expect("a preflight");
        assert!(response.headers().is_empty(), "{:?}", response.headers());
        let mut headers = HeaderMap::new();
        annotate(&CorsOrigins::Any, path, &HeaderValue::from_static("https://a.example"), &mut headers);
        assert!(headers.is_empty(), "{headers:?}");
    }
}
