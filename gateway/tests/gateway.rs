//! Tests of the supervisor with real gateway processes, each in a network namespace of its own.
//! They need root.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "gateway/backend.rs"]
mod backend;
#[path = "gateway/downloads.rs"]
mod downloads;
#[path = "gateway/error_counts.rs"]
mod error_counts;
#[path = "gateway/filters.rs"]
mod filters;
#[path = "gateway/fixture.rs"]
mod fixture;
#[path = "gateway/idle.rs"]
mod idle;
#[path = "gateway/lifecycle.rs"]
mod lifecycle;
#[path = "gateway/limits.rs"]
mod limits;
#[path = "gateway/overload.rs"]
mod overload;
#[path = "gateway/replacement.rs"]
mod replacement;
#[path = "gateway/requests.rs"]
mod requests;
#[path = "gateway/tls.rs"]
mod tls;

use std::process::ExitCode;
use std::time::Duration;

use hostnet::links::Netlink;
use nix::sched::{CloneFlags, unshare};
use preconditions::ROOT;
use preconditions::harness::{self, Test, Threads};
use preconditions::timeouts::scaled;

macro_rules! trials {
    ($($test:path),* $(,)?) => { vec![$(trial(stringify!($test), $test)),*] };
}

fn main() -> ExitCode {
    // The supervisor starts this executable as the gateway process.
    if let [_, internal, _, argument] = &std::env::args().collect::<Vec<_>>()[..]
        && internal == "internal"
    {
        gateway::serve(argument.clone(), release_memory).unwrap();
        return ExitCode::SUCCESS;
    }
    // Its threads must be created outside of the namespaces of the tests.
    std::sync::LazyLock::force(&fixture::AGENT);
    let trials = trials![
        requests::keep_alive_reuses_the_connection_to_the_backend,
        requests::grpc_streams_with_trailers,
        requests::responses_to_head_have_no_body,
        requests::retry_sends_the_body_again,
        requests::timeouts_cover_head_and_body,
        requests::streamed_body_is_limited,
        requests::mirror_gets_the_body,
        requests::smuggled_request_does_not_reach_the_backend,
        requests::slow_clients_are_disconnected,
        requests::proxy_protocol_only_from_configured_addresses,
        requests::requests_are_logged_and_counted,
        error_counts::errors_are_counted_by_client_and_probes_carry_nothing_of_them,
        error_counts::lasting_failures_are_reported_until_they_end,
        idle::service_is_idle_only_after_its_last_stream,
        idle::request_at_zero_is_held_until_the_program_listens,
        idle::request_is_held_no_longer_than_the_timeout_of_its_route,
        idle::release_probes_start_a_pod_and_do_not_fail_at_zero,
        replacement::held_requests_reach_the_next_pod_once,
        replacement::held_request_waits_for_a_pod_that_accepts_it_late,
        replacement::held_request_follows_a_renamed_service,
        replacement::held_requests_are_paced_for_a_renamed_service_that_is_already_running,
        replacement::held_request_does_not_miss_a_pod_that_is_removed_at_once,
        replacement::retried_request_follows_a_renamed_service,
        replacement::long_poll_does_not_keep_a_removed_endpoint_for_ever,
        replacement::event_stream_does_not_keep_a_removed_endpoint,
        replacement::held_request_fails_when_no_pod_is_expected_any_more,
        replacement::removed_endpoint_is_in_use_until_its_response_has_ended,
        replacement::request_that_connects_late_waits_for_the_next_pod,
        replacement::relay_that_connects_late_waits_for_the_next_pod,
        replacement::request_with_a_late_body_goes_to_the_next_pod,
        replacement::request_with_a_late_body_goes_to_the_removed_pod_if_no_other_is_expected,
        filters::changed_password_is_not_remembered,
        filters::request_is_forwarded_only_after_the_authentication_server_allows_it,
        filters::relayed_refusal_of_a_head_request_has_no_body,
        filters::limits_count_each_client,
        filters::session_stays_with_its_endpoint,
        filters::response_is_compressed_and_page_replaces_a_failure,
        filters::source_ranges_apply_to_relayed_connections,
        tls::client_certificates_are_required_for_each_request,
        tls::server_name_selects_certificate_and_protocol,
        tls::client_certificates_are_validated,
        tls::backend_certificates_are_validated,
        tls::acme_challenge_has_its_own_certificate,
        lifecycle::process_has_no_privileges_and_runs_only_with_listeners,
        lifecycle::port_in_use_is_reported_and_retried,
        lifecycle::endpoint_that_never_responds_is_avoided,
        lifecycle::wildcard_and_specific_address_share_a_port,
        lifecycle::rollouts_drop_no_request_and_no_websocket,
        lifecycle::waiting_request_leaves_an_unreachable_endpoint,
        lifecycle::crash_refuses_no_connection,
        lifecycle::next_agent_adopts_or_replaces_the_process,
        limits::slow_body_does_not_occupy_the_backend,
        limits::slow_body_does_not_occupy_a_backend_with_http2,
        limits::route_can_stream_requests,
        limits::post_is_not_sent_on_a_connection_that_was_idle,
        limits::upgrade_uses_http1_beside_http2,
        limits::loops_end,
        limits::connection_counts_until_the_client_has_taken_its_response,
        overload::stalled_downloads_of_many_clients_do_not_lock_out_others,
        overload::bodies_are_streamed_when_the_memory_for_buffering_is_used_up,
        overload::connections_are_refused_near_the_memory_limit,
        overload::connections_of_one_client_do_not_lock_out_others,
        overload::streams_of_one_client_do_not_lock_out_others,
    ];
    let long = trials![
        downloads::thousand_stalled_downloads_stay_within_the_default_limit,
        downloads::thousand_stalled_downloads_stay_within_a_small_limit,
    ];
    let long = long
        .into_iter()
        .map(|test| test.ignored("long tier: cargo xtask nightly --only load"));
    harness::run(Threads::PerCore, trials.into_iter().chain(long))
}

fn trial<F: Future<Output = ()> + 'static>(name: &str, test: fn() -> F) -> Test {
    let run = move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(async {
                Netlink::open(None).unwrap().up(1).await.unwrap();
                tokio::time::timeout(scaled(Duration::from_secs(180)), test())
                    .await
                    .expect("the test hangs");
            });
    };
    Test::new(name, &[ROOT], move || {
        std::thread::spawn(run)
            .join()
            .map_err(|_| "the test has panicked".into())
    })
}

fn release_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function has no preconditions.
    unsafe {
        nix::libc::malloc_trim(0);
    }
}
