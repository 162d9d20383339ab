"""The console works over TLS with a client certificate, and not without one."""

import pytest
from playwright.sync_api import Error, expect

import rusd.testing
from tests.integration.console.steps import click, log_in, start_in_shell, submit
from tests.support.certificates import Certificates
from tests.support.members import free_ports


@pytest.mark.soak
def test_console_needs_the_client_certificate_for_commands_and_logins(open_page, tmp_path):
    certificates = Certificates.generate(tmp_path)
    origin = f"https://127.0.0.1:{free_ports(1)[0]}"
    with rusd.testing.server(
        *(f"--listen-client-urls={origin}", f"--advertise-client-urls={origin}"),
        "--bcrypt-cost=4",
        *certificates.key_pair_flags("server"),
        *("--client-cert-auth", f"--trusted-ca-file={certificates['ca.crt']}"),
    ):
        # The test's CA is not in the browser's store.
        url, options = f"{origin}/console#/keys", {"ignore_https_errors": True}
        with pytest.raises(Error, match="net::ERR_"):
            open_page(url, **options)
        paths = {"certPath": certificates["client.crt"], "keyPath": certificates["client.key"]}
        page = open_page(url, client_certificates=[{"origin": origin, **paths}], **options)
        expect(page.get_by_text("ETCDCTL_CERT and ETCDCTL_KEY")).to_be_visible()
        command = page.locator(".command pre").inner_text()
        assert start_in_shell(command, tmp_path, **certificates.etcdctl_env).wait(60) == 0
        page.get_by_role("treeitem", name="greeting").click()  # the watch has delivered it
        click(page, "Delete")
        click(page.get_by_role("dialog"), "Delete")
        expect(page.get_by_text("This key does not exist.")).to_be_visible()

        page.get_by_role("link", name="Access").click()
        click(page, "Enable authentication")
        page.get_by_label("Root password").fill("r")
        page.get_by_label("Confirm password").fill("r")
        submit(page, "Create root and enable")
        log_in(page, "root", "r")
        expect(page.get_by_role("heading", name="Authentication is enabled")).to_be_visible()
        page.reload()
        expect(page.get_by_role("button", name="Disable authentication")).to_be_visible()
