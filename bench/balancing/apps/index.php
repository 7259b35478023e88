<?php
// This script sleeps for its own entry in the request's Demands header.
if (isset($_SERVER['HTTP_DEMANDS'])) {
    usleep((int) (1e6 * explode(',', $_SERVER['HTTP_DEMANDS'])[get_cfg_var('backend')]));
}
header('Content-Length: 5');
header('X-From: bench-backend');
echo '<end>';
