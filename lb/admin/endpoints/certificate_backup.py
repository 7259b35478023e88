"""
Endpoints that back up and restore the certificates in this instance's data directory.

They are served only on the local admin socket, whose callers could also open the files. No token can
therefore take a private key off the machine.
"""

import logging
from pathlib import Path
from typing import Final

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.auth.access import LOCAL_SOCKET_HINT, caller_source, is_on_local_socket
from lb.admin.controller_api import InstanceHandlers, run_in_thread
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import (
    JsonResponse,
    query_flag,
    respond,
)
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.errors import error_reason
from lb.storage.certificate_backup import read_entries, restore_entries
from lb.storage.cookie_secret import COOKIE_SECRET_FILE
from lb.support.wall_clock import wall_time

BATCH_BYTES_MAX: Final = 8 << 20

log = logging.getLogger("lb.audit")


class CertificateBackupHandlers(InstanceHandlers):
    """Handlers for `/v1/certificates/backup` and `/v1/certificates/restore`."""

    @Operation("GET", "/v1/certificates/backup", Permission.ADMIN, params="after_file")
    async def backup(self, request: web.Request) -> JsonResponse[api.CertificateFiles]:
        """Download stored certificates with their keys; only on the local admin socket."""
        data_dir, after = self._data_dir_for(request), request.query.get("after", "")
        try:
            return respond({"files": await run_in_thread(lambda: read_entries(data_dir, after))})
        except OSError as error:
            raise _disk_problem(data_dir, error) from None

    @Operation(
        "POST", "/v1/certificates/restore", Permission.ADMIN, body="CertificateRestore", params="dry_run"
    )
    async def restore(self, request: web.Request) -> JsonResponse[api.RestoredCertificates]:
        """Store the certificates of a backup that this instance needs; only on the local admin socket."""
        data_dir, dry_run = self._data_dir_for(request), query_flag(request, "dry_run")
        files = (await read_body(request, request_bodies.CertificateRestore, BATCH_BYTES_MAX))["files"]
        try:
            outcomes = await run_in_thread(
                lambda: restore_entries(data_dir, files, wall_time(), dry_run=dry_run)
            )
        except OSError as error:
            raise _disk_problem(data_dir, error) from None
        if not dry_run and outcomes.get(COOKIE_SECRET_FILE) == "restored":
            await self._instance.cookie_secret.restore(files[COOKIE_SECRET_FILE])
        if not dry_run and (count := list(outcomes.values()).count("restored")):
            log.info(
                "audit: %d certificate files restored from a backup by %s", count, caller_source(request)
            )
        return respond({"outcomes": outcomes})

    def _data_dir_for(self, request: web.Request) -> Path:
        if not is_on_local_socket(request):
            raise ApiProblem(
                "forbidden",
                "private keys are transferred only through the local admin socket",
                LOCAL_SOCKET_HINT,
            )
        return Path(self._instance.config.instance.data_dir)


def _disk_problem(data_dir: Path, error: OSError) -> ApiProblem:
    return ApiProblem(
        "not-applied",
        f"cannot access the certificates in {data_dir}: {error_reason(error)}",
        "check the disk, and that the files belong to Accord's user",
    )
