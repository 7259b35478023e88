"""Translates a config, and then repairs or closes whatever fails the check."""

from tempfile import TemporaryDirectory

from lb.nginx_import.checking.faults import find_faults
from lb.nginx_import.output.layout import Block
from lb.nginx_import.output.remedies import settle
from lb.nginx_import.syntax.tree import NginxConfig
from lb.nginx_import.translation.drafts import ConfigDraft
from lb.nginx_import.translation.sites import translate_config


def checked_translation(config: NginxConfig) -> tuple[ConfigDraft, list[Block]]:
    """
    Return a draft that loads and passes the check, with its tables. Raises UnloadableError.

    A plain prefix outranks every expression, so it is the one kind of route that can leave nginx's order.
    A server that leaks is therefore translated again without prefixes. If it still leaks, its site is closed:
    the sample stands for other requests, so refusing that one alone would repair nothing.
    """
    with TemporaryDirectory() as directory:
        draft = translate_config(config)
        settled = settle(draft, directory)
        faults = find_faults(config, settled, draft.report)
        if faults.leaks:
            draft = translate_config(config, without_prefixes={each.source for each in faults.leaks})
            settled = settle(draft, directory)
            faults = find_faults(config, settled, draft.report)
        for server, port in faults.lost_servers.items():
            reason = f"some of its host names have no site on port {port}; add them by hand"
            draft.report.closed(server, reason)
        for site, error in faults.leaks.items():
            site.close(error)
        return draft, (settle(draft, directory) if faults.leaks else settled).blocks
