<xpath-query>
  <nvpair id="cluster-stonith-enabled" name="stonith-enabled" value="true"/>
  <node_state id="2" uname="n2" in_ccm="false" crmd="offline" crm-debug-origin="send_stonith_update" join="down" expected="down"/>
</xpath-query>
