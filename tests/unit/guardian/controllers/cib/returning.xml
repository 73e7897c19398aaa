<xpath-query>
  <nvpair id="cluster-stonith-enabled" name="stonith-enabled" value="true"/>
  <node_state id="2" uname="n2" in_ccm="true" crmd="offline" crm-debug-origin="post_cache_update" join="down" expected="down"/>
</xpath-query>
