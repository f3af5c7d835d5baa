//! Asynchronous calls and their callbacks.

use anyhow::{Context, Result};
use slimfaas_tests::wait::eventually;

use super::fixture::{ANY7, ANY7_ALLOWED, Fixture, LIMIT, NOT_FOUND, not_allowed};

#[test]
fn a_call_is_accepted_with_its_id() -> Result<()> {
    let fixture = Fixture::start()?;
    for method in ANY7.into_iter().filter(|method| *method != "HEAD") {
        fixture.backend.forget();
        let answer = fixture.call(method, "/async-function/open/a?b=c")?;
        let id = answer
            .header("slimfaas-element-id")
            .context("an id")?
            .to_owned();

        let expected = format!(
            "HTTP/1.1 202 Accepted\r\nslimfaas-element-id: {id}\r\ncontent-length: 0\r\ndate: \r\n\r\n"
        );
        assert_eq!(answer.without_date(), expected, "{method}");
        let lengths: Vec<usize> = id.split('-').map(str::len).collect();
        assert_eq!(
            (lengths, id.to_lowercase()),
            (vec![8, 4, 4, 4, 12], id.clone())
        );
        eventually("its delivery", LIMIT, || {
            Ok((!fixture.backend.requests().is_empty()).then_some(()))
        })?;
        let [got] = &fixture.backend.requests()[..] else {
            panic!("one delivery")
        };
        assert_eq!(got.line(), format!("{method} /a?b=c HTTP/1.1"));
        for (name, value) in [
            // Differs: SlimFaas (.NET) sends these with a body only.
            ("slimfaas-element-id", id.as_str()),
            // The documentation of SlimFaas (.NET) counts from 0, but its code counts from 1.
            ("slimfaas-try-number", "1"),
            // Differs: SlimFaas (.NET) has it the wrong way round when there are retries.
            ("slimfaas-last-try", "true"),
        ] {
            assert_eq!(got.header(name), Some(value), "{method} {name}");
        }
    }
    assert_eq!(
        fixture.exact("TRACE", "/async-function/open/x")?,
        not_allowed(ANY7_ALLOWED)
    );
    Ok(())
}

#[test]
fn does_not_queue_for_unknown_or_private_targets() -> Result<()> {
    let fixture = Fixture::start()?;
    for target in [
        "/async-function/absent/x",
        "/async-function/closed/x",
        // Differs: SlimFaas (.NET) ignores private paths for asynchronous calls.
        "/async-function/open/admin/x",
        "/async-function/",
    ] {
        assert_eq!(fixture.exact("POST", target)?, NOT_FOUND, "{target}");
    }
    assert_eq!(fixture.backend.requests(), []);
    Ok(())
}

#[test]
fn accepts_callbacks() -> Result<()> {
    let fixture = Fixture::start()?;
    let ok = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\ndate: \r\n\r\n";
    for status in ["success", "SUCCESS", "failure", "anything"] {
        let id = fixture.enqueue("/async-function/open/status/202")?;
        assert_eq!(
            fixture.exact(
                "POST",
                &format!("/async-function-callback/open/{id}/{status}")
            )?,
            ok,
            "{status}"
        );
        // Also a second time, and for unknown ids.
        assert_eq!(
            fixture.exact(
                "POST",
                &format!("/async-function-callback/open/{id}/{status}")
            )?,
            ok,
            "{status}"
        );
    }
    assert_eq!(
        fixture.exact("POST", "/async-function-callback/open/unknown/success")?,
        ok
    );
    for target in [
        "/async-function-callback/absent/id/success",
        "/async-function-callback/closed/id/success",
        "/async-function-callback/open/id",
        "/async-function-callback/open/id/success/more",
    ] {
        assert_eq!(fixture.exact("POST", target)?, NOT_FOUND, "{target}");
    }
    assert_eq!(
        fixture.exact("GET", "/async-function-callback/open/id/success")?,
        not_allowed("POST")
    );
    Ok(())
}
